apiVersion: kafka.strimzi.io/v1beta2
kind: KafkaConnector
metadata:
  name: billing-outbox
  labels:
    strimzi.io/cluster: connect
spec:
  class: io.debezium.connector.postgresql.PostgresConnector
  tasksMax: 1
  config:
    plugin.name: pgoutput
    database.hostname: billing-db.example.com
    database.port: 5432
    database.user: ${file:/opt/kafka/external-configuration/db/db.properties:user}
    database.password: ${secrets:billing/db-credentials:password}
    database.dbname: billing
    database.sslmode: verify-full
    database.sslrootcert: /etc/ssl/db/ca.crt
    topic.prefix: billing
    slot.name: billing_outbox
    slot.drop.on.stop: true
    publication.name: billing_outbox
    publication.autocreate.mode: filtered
    table.include.list: (billing|refunds)\.outbox
    snapshot.mode: never
    heartbeat.interval.ms: 10000
    heartbeat.action.query: UPDATE billing.heartbeat SET at = now()
    tombstones.on.delete: false
    key.converter: org.apache.kafka.connect.storage.StringConverter
    value.converter: org.apache.kafka.connect.json.JsonConverter
    value.converter.schemas.enable: false
    topic.creation.default.partitions: 6
    topic.creation.default.replication.factor: 3
    topic.creation.default.cleanup.policy: delete
    transforms: outbox
    transforms.outbox.type: io.debezium.transforms.outbox.EventRouter
    transforms.outbox.table.field.event.id: event_id
    transforms.outbox.table.field.event.key: customer
    transforms.outbox.table.field.event.payload: body
    transforms.outbox.table.field.event.timestamp: occurred_at
    transforms.outbox.table.fields.additional.placement: type:header:eventType, type:envelope:type,tenant:envelope,shard:partition
    transforms.outbox.route.topic.replacement: billing.events
    transforms.outbox.debezium.op.invalid.behavior: fatal
