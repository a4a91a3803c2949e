"""The participant of docs/guides/custom-participant.md, which stores its state in a JSON file."""

import copy
import json
import os
from pathlib import Path

from raftcoord.core.participant import TABLE, Action, Ask, BranchState
from raftcoord.participants.interface import AlreadyCommitted, NotPrepared, Participant, WrongCluster
from raftcoord.types import TxId, Vote


class Seats(Participant):
    """Sells seats. Payload: {"seat": "A1", "guest": "alice"}."""

    def __init__(self, directory):
        self.file = Path(directory) / "seats.json"
        self.state = {"identity": "", "cluster": "", "prepared": {}, "finished": {}, "taken": {}}
        if self.file.exists():
            self.state.update(json.loads(self.file.read_text()))

    def save(self, state):  # sync to disk before updating memory
        new = self.file.with_suffix(".new")
        with new.open("w") as file:
            json.dump(state, file)
            file.flush()
            os.fsync(file.fileno())
        new.replace(self.file)
        directory = os.open(self.file.parent, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        self.state = state

    def action(self, txid, ask):
        finished = self.state["finished"].get(str(txid), "unknown")
        known = "prepared" if str(txid) in self.state["prepared"] else finished
        return TABLE[BranchState(known), ask].action

    def identity(self):
        if not self.state["identity"]:
            self.save({**self.state, "identity": os.urandom(16).hex()})
        return self.state["identity"]

    def join(self, cluster):
        if self.state["cluster"] not in ("", cluster):
            raise WrongCluster(f"{self.file} belongs to {self.state['cluster']}")
        self.save({**self.state, "cluster": cluster})

    def prepare(self, txid, payload):
        prepared = self.state["prepared"]
        match self.action(txid, Ask.PREPARE), payload:
            case Action.REFUSE, _:
                return Vote.no(f"transaction {txid} is finished here: use a new txid")
            case Action.VOTE_AGAIN, _:
                same = payload == prepared[str(txid)]
                return Vote.yes() if same else Vote.no("prepared with another payload")
            case Action.VOTE, {"seat": str(seat), "guest": str()} if len(payload) == 2:
                reserved = [other["seat"] for other in prepared.values()]
                if seat in self.state["taken"] or seat in reserved:
                    return Vote.no(f"seat {seat} is taken")
            case _:
                return Vote.no('write {"seat": "A1", "guest": "alice"}')
        self.save({**self.state, "prepared": {**prepared, str(txid): payload}})
        return Vote.yes()

    def commit(self, txid):
        action = self.action(txid, Ask.COMMIT)
        if action is Action.NOT_PREPARED:
            raise NotPrepared(f"cannot commit {txid}, which is not prepared here")
        if action is Action.COMMIT:
            self.finish(txid, "committed")

    def abort(self, txid):
        if self.action(txid, Ask.ABORT) is Action.ALREADY_COMMITTED:
            raise AlreadyCommitted(f"cannot abort {txid}, which is committed here")
        self.finish(txid, "aborted")

    def finish(self, txid, how):
        state = copy.deepcopy(self.state)
        branch = state["prepared"].pop(str(txid), None)
        if how == "committed":
            state["taken"][branch["seat"]] = branch["guest"]
        state["finished"][str(txid)] = how  # rejects repeated and late prepares
        self.save(state)

    def prepared(self):
        return [TxId.parse(txid) for txid in self.state["prepared"]]
