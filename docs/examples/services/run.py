"""Start the order, stock and payment services, and one local node. Ctrl-C stops them.

pip install '.[fastapi,http,databases]' httpx      # in raftcoord's directory
python run.py                                      # on SQLite
python run.py --drill                              # kill each service under load, and audit the books
python run.py --points postgresql://...            # add the Node.js service
"""

import argparse
import collections
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import books
import httpx

from raftcoord import Client
from raftcoord.config import Config

HERE = Path(__file__).resolve().parent
CLI = [sys.executable, "-m", "raftcoord"]
PYTHON = ("orders", "stock", "payment")


class Shop:
    """The processes. `databases`: a URL for each service."""

    def __init__(self, data, databases):
        self.data, self.databases, self.processes = data, databases, {}
        with ExitStack() as stack:
            sockets = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for name in databases}
            self.ports = {name: each.getsockname()[1] for name, each in sockets.items()}
        self.urls = {name: f"http://127.0.0.1:{port}/" for name, port in self.ports.items()}

    def raftcoord(self, *arguments):
        return subprocess.check_output([*CLI, *arguments, "-c", self.data / "cluster.yaml"])

    def start_all(self):
        self.data.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name, url in self.databases.items():
            books.create(name, url)
        if not (self.data / "cluster.yaml").exists():  # only services in other languages need the HTTP port
            self.raftcoord("init", "--nodes", "1", "--name", "shop", "--http")
        if others := {name: url for name, url in self.databases.items() if name not in PYTHON}:
            Client.local(self.data, others, home=min(others)).close()  # starts a resolver for their databases
        if "points" in others and not (HERE / "points/node_modules").exists():
            subprocess.check_call(["npm", "install", "--no-package-lock", "--no-audit"], cwd=HERE / "points")
        if "shipping" in others:
            subprocess.check_call(["go", "build", "-o", self.data / "shipping"], cwd=HERE / "shipping")
        for name in self.databases:
            self.start(name)
        wait(lambda: all(map(self.is_listening, self.databases)), "the services to start")

    def start(self, name):
        port = str(self.ports[name])
        python = [sys.executable, "-m", "uvicorn", f"{name}:app", "--port", port]
        command = {"points": ["node", "points/main.mjs"], "shipping": [self.data / "shipping"]}.get(name, python)
        env = os.environ | {
            "SERVICE": name,
            "PORT": port,
            "DATABASE_URL": self.databases[name],
            "NODE_DIRECTORY": str(self.data),
            "NODES": ",".join(f"http://{node.http}" for node in Config.load(self.data).nodes),
            "SERVICES": json.dumps({other: url for other, url in self.urls.items() if other != "orders"}),
        }
        if name not in PYTHON:  # Client.local reads the file itself
            env["NODE_SECRET"] = (self.data / "data/local.secret").read_text().strip()
        with (self.data / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(command, cwd=HERE, env=env, stdout=log, stderr=log, process_group=0)

    def is_listening(self, name):
        if self.processes[name].poll() is not None:
            sys.exit(f"{name} has stopped; see {self.data / name}.log")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[name])) == 0

    def is_settled(self):
        return not any(
            each["prepared"] for each in json.loads(self.raftcoord("resource", "ls", "-o", "json"))["resources"]
        )

    def stop_all(self):
        for process in self.processes.values():  # the caller is first, so its running checkouts can finish
            process.terminate()
            process.wait()
        if (self.data / "cluster.yaml").exists():
            self.raftcoord("down")


def wait(condition, what):
    deadline = time.monotonic() + 180
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out while waiting for {what}")
        time.sleep(0.1)


def drill(shop, kills):
    statuses, stop = {}, threading.Event()

    def buy():
        with httpx.Client(base_url=shop.urls["orders"], timeout=60, trust_env=False) as http:
            while not stop.is_set():
                id, customer = uuid.uuid4().hex, "bob" if random.random() < 0.2 else "alice"  # bob cannot pay
                cart = {"customer": customer, "item": "tea", "count": random.randint(1, 3)}
                try:
                    statuses[id] = http.put(f"orders/{id}", json=cart).status_code
                except httpx.TransportError:
                    statuses[id] = None
                stop.wait(0 if statuses[id] in (201, 402) else 0.2)

    def wait_for_orders():
        before = list(statuses.values()).count(201)
        wait(lambda: list(statuses.values()).count(201) >= before + 10, f"new orders; see the logs in {shop.data}")

    with ThreadPoolExecutor() as pool:
        try:
            buyers = [pool.submit(buy) for _ in range(4)]
            wait_for_orders()
            for name in (list(shop.databases) * kills)[:kills]:
                print(f"kill -9 {name}", flush=True)
                shop.processes[name].kill()
                shop.processes[name].wait()
                shop.start(name)
                wait_for_orders()
        finally:
            stop.set()
    for buyer in buyers:
        buyer.result()
    print("Responses:", dict(collections.Counter(statuses.values())))
    wait(shop.is_settled, "the resolver to finish all prepared branches")
    if mistakes := list(books.audit(shop.databases, statuses)):
        sys.exit("\n".join(mistakes))
    print(f"The books agree in all {len(shop.databases)} databases, and nothing is left prepared.")


def serve(shop):
    print("alice can pay, but bob cannot, so his tea stays in stock. Try:\n")
    for id, customer in ((uuid.uuid4().hex[:6], each) for each in ("alice", "bob")):
        cart = json.dumps({"customer": customer, "item": "tea"})
        print(f"curl -X PUT {shop.urls['orders']}orders/{id} -H 'Content-Type: application/json' -d '{cart}'")
    print(f"\nThe data and the logs are in {shop.data}. Press Ctrl-C to stop.", flush=True)
    while all(map(shop.is_listening, shop.databases)):
        time.sleep(1)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=HERE / "data", help="the directory for the node, files and logs")
    parser.add_argument("--drill", type=int, nargs="?", const=6, metavar="KILLS", help="run the drill (6 kills)")
    for name in books.ENTRIES:
        parser.add_argument(f"--{name}", metavar="URL", help=f"run the {name} service on this PostgreSQL database")
    options = parser.parse_args()
    data, given = options.data.resolve(), {name: url for name in books.ENTRIES if (url := getattr(options, name))}
    shop = Shop(data, {name: f"sqlite:///{data / name}.db" for name in PYTHON} | given)
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in signals:
        signal.signal(number, signal.default_int_handler)
    try:
        print(f"Starting {', '.join(shop.databases)} and a node.", flush=True)
        shop.start_all()
        if options.drill is None:
            serve(shop)
        else:
            drill(shop, options.drill)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        for number in signals:
            signal.signal(number, signal.SIG_IGN)
        shop.stop_all()


if __name__ == "__main__":
    main()
