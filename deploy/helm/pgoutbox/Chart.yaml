apiVersion: v2
name: pgoutbox
description: Transactional outbox relay from PostgreSQL to Kafka, RabbitMQ, NATS or HTTP
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
