"""A payment and mail provider for trying the shop: python mock_provider.py [PORT [SECONDS_PER_CHARGE]]

It carries out each idempotency key once, and prints a line when it does. It declines the card "declined".
"""

import json
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORT = int(sys.argv[1]) if sys.argv[1:] else 8100
SECONDS = float(sys.argv[2]) if sys.argv[2:] else 0.2
results = {}
lock = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        action, key = self.path[1:], self.headers["Idempotency-Key"]
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with lock:
            if key not in results:
                results[key] = None if body.get("card") == "declined" else f"{action}-{len(results) + 1}"
                print(json.dumps({"action": action, "id": results[key], **body}), flush=True)
        time.sleep(SECONDS if action == "charge" else 0)
        with suppress(ConnectionError):  # the shop was killed
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(results[key]).encode())

    def log_message(self, *_):
        pass


ThreadingHTTPServer.request_queue_size = 128
with suppress(KeyboardInterrupt):
    ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
