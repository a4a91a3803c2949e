"""Participants that use mysql-connector can run statements that have several results."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from raftcoord import TxId
from raftcoord.databases.database import Database
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.new_process import NewProcess

connector = pytest.importorskip("mysql.connector")
pytestmark = pytest.mark.slow("each test starts a process and creates a database")


class Seats(DatabaseParticipant):
    schema = ("CREATE PROCEDURE hold_seat() BEGIN SELECT 1; SIGNAL SQLSTATE '45000'; END",)

    def reserve(self, connection: Any, need: str) -> None:
        try:
            connection.cursor().callproc("hold_seat")
        except connector.DatabaseError:
            if need == "required":
                raise VoteNo("sold out") from None

    def confirm(self, connection: Any, need: str) -> None:
        pass

    def cancel(self, connection: Any, need: str) -> None:
        pass


def use_connector() -> None:
    Database.synchronous_driver = lambda self: next(each for each in self.drivers if each.name == "mysql-connector")


def vote_after_failed_procedure(url: str) -> list[str]:
    use_connector()
    with closing(Seats("seats", url)) as seats:
        return [seats.prepare(TxId.new(), need).kind.name for need in ("required", "optional")]


def test_procedure_can_fail_after_its_first_result(in_new_process: NewProcess, mariadb: DatabaseServer) -> None:
    assert in_new_process(vote_after_failed_procedure, mariadb) == ["NO", "YES"]


def start_with_script_in_schema(url: str) -> str:
    class WithScript(Seats):
        schema = ("CREATE TABLE halls (id INT); SELECT 1; CREATE TABLE seats (id INT)", *Seats.schema)

    use_connector()
    # As with serve_in_thread, the requests do not run in the thread that has created the participant.
    with closing(WithScript("seats", url)) as seats, ThreadPoolExecutor(1) as thread:
        return thread.submit(seats.prepare, TxId.new(), "optional").result().kind.name


def test_schema_can_have_several_statements_in_one_string(in_new_process: NewProcess, mariadb: DatabaseServer) -> None:
    assert in_new_process(start_with_script_in_schema, mariadb) == "YES"
