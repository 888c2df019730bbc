# yaml-language-server: $schema=../pgoutbox.schema.json
# Needs the Cargo feature `aws`.
source:
  postgres:
    url: postgres://relay@localhost/shop
    slot: shop
    aws_iam: {region: eu-west-1}
sinks:
  events:
    kafka:
      brokers: ["localhost:9098"]
      properties: {security.protocol: SASL_SSL, sasl.mechanism: AWS_MSK_IAM}
      aws_iam: {region: eu-west-1, role_arn: "arn:aws:iam::123456789012:role/relay"}
  jobs:
    sqs: {aws_iam: {region: eu-west-1}, body: base64}
  notifications:
    sns: {account: "123456789012"}
routes:
  - {match: {aggregate_type: mail}, sink: jobs, queue: mail, dead_letter: {queue: dead}}
  - {match: {aggregate_type: order}, sink: notifications, topic: orders.fifo}
  - {sink: events}
