# yaml-language-server: $schema=../pgoutbox.schema.json
# One shard of a polled table to RabbitMQ.
source:
  postgres:
    url: postgres://relay@localhost/shop
    mode: table
    slot: shop
    shard: {index: 0, of: 2}
    tables:
      - table: public.outbox
        mark: {column: is_sent, unsent: false, sent: true}
sinks:
  events:
    rabbitmq:
      url: amqps://localhost
      tls: {}
      sasl: plain
      management: {url: "http://localhost:15672"}
      create:
        exchange_type: topic
        queue_type: quorum
        queues: {"${exchange}.all": "#"}
routes:
  - exchange: {regex: "(.*)", replace: "shop.$1"}
    routing_key: {from: "${event_type}", regex: "(.*)Event", replace: "$1"}
    unroutable: drop
    dead_letter:
      exchange: {regex: "(.*)", replace: "dead.$1"}
      routing_key: {regex: "(.*)", replace: "dead.$1"}
http: localhost:9100
