# Nothing set but where the table is: the topics' names, and the headers that Debezium adds by itself.
connector:
  extended.headers.enabled: null
  transforms.outbox.route.topic.replacement: null
rows:
  - INSERT INTO outbox VALUES (id(1), 'bare', 'k1', 'OrderPlaced', '{"a":1}')
differences:
  - why: >-
      Those headers tell of the process that sent the record, with another run id after each restart. No
      consumer needs them, and an event that is sent again must be the same to the byte.
    reported: __debezium.context
    ours: {headers: [[id, 00000000-0000-4000-8000-000000000001]]}
