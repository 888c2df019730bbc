apiVersion: v2
name: pgoutbox
description: Transactional outbox relay from PostgreSQL to Kafka, RabbitMQ, NATS, Amazon SQS, Amazon SNS or HTTP
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.27.0-0"
