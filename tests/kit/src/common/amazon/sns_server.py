"""Runs moto on loopback for `amazon.rs`, adapted to concurrent requests and long queues.

Usage: sns_server.py PORT
"""

import sys
from io import BytesIO
from threading import Lock

from moto.server import DomainDispatcherApplication, create_backend_app
from moto.sqs.models import Queue
from werkzeug.serving import run_simple


def main():
    # moto recounts a queue several times for each message, so that a backlog makes requests
    # time out. No test reads these counts.
    Queue.approximate_number_of_messages = 0
    Queue.approximate_number_of_messages_delayed = 0
    Queue.approximate_number_of_messages_not_visible = 0

    moto = DomainDispatcherApplication(create_backend_app)
    lock = Lock()

    # moto's queues are not thread-safe, so it handles one request at a time.
    def application(environ, start_response):
        # The body is read first, or a stalled client would block all others.
        length = int(environ.get("CONTENT_LENGTH") or 0)
        body = environ["wsgi.input"].read(length)
        if len(body) < length:
            raise ConnectionError("the request is truncated")
        environ["wsgi.input"] = BytesIO(body)
        with lock:
            return moto(environ, start_response)

    run_simple("127.0.0.1", int(sys.argv[1]), application, threaded=True)


if __name__ == "__main__":
    main()
