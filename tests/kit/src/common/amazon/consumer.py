"""Creates a FIFO queue in an emulator, and consumes it with Amazon's SDK for `amazon.rs`.

Usage: consumer.py sqs|sns NAME EMULATOR_PORT LISTEN_PORT

For `sns`, the queue subscribes to a new FIFO topic of the same name. The script listens once
both exist. Each GET request empties the queue, and returns its messages as a JSON array.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

import boto3
from botocore.config import Config

# A received message must not reappear before it is deleted, however slow the machine is.
VISIBILITY_TIMEOUT_SECONDS = 3600


def main():
    service, name, emulator_port, listen_port = sys.argv[1:]
    sqs = connect("sqs", emulator_port)
    attributes = {"FifoQueue": "true", "VisibilityTimeout": str(VISIBILITY_TIMEOUT_SECONDS)}
    queue_url = sqs.create_queue(QueueName=name, Attributes=attributes)["QueueUrl"]
    if service == "sns":
        queue = sqs.get_queue_attributes(QueueUrl=queue_url, AttributeNames=["QueueArn"])
        create_topic(connect("sns", emulator_port), name, queue["Attributes"]["QueueArn"])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(drain(sqs, queue_url)).encode()
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(body)

    HTTPServer(("127.0.0.1", int(listen_port)), Handler).serve_forever()


def connect(service, port):
    # A retried ReceiveMessage would hide the messages of its first attempt.
    config = Config(retries={"total_max_attempts": 1}, read_timeout=300, proxies={})
    return boto3.client(service, endpoint_url=f"http://127.0.0.1:{port}", config=config)


def create_topic(sns, name, subscriber_arn):
    topic = sns.create_topic(Name=name, Attributes={"FifoTopic": "true"})
    sns.subscribe(
        TopicArn=topic["TopicArn"],
        Protocol="sqs",
        Endpoint=subscriber_arn,
        Attributes={"RawMessageDelivery": "true"},
    )


def drain(sqs, queue_url):
    """Receives and deletes all messages. Only a deletion releases the rest of a message group."""
    messages = []
    while True:
        batch = sqs.receive_message(
            QueueUrl=queue_url,
            MaxNumberOfMessages=10,
            MessageAttributeNames=["All"],
            MessageSystemAttributeNames=["All"],
        ).get("Messages")
        if not batch:
            return messages

        entries = [
            {"Id": str(index), "ReceiptHandle": message["ReceiptHandle"]}
            for index, message in enumerate(batch)
        ]
        deleted = sqs.delete_message_batch(QueueUrl=queue_url, Entries=entries)
        assert not deleted.get("Failed"), deleted
        messages.extend(describe(message) for message in batch)


def describe(message):
    """Returns the fields of `QueueMessage` in `amazon.rs`."""
    headers = {}
    for name, value in message.get("MessageAttributes", {}).items():
        if value["DataType"] == "Binary":
            headers[name.lower()] = value["BinaryValue"].decode(errors="replace")
        else:
            headers[name.lower()] = value["StringValue"]
    group = message["Attributes"]["MessageGroupId"]
    return {"group": group, "headers": headers, "body": message["Body"]}


if __name__ == "__main__":
    main()
