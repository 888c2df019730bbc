# A RegexRouter renames the topics that it matches.
connector:
  transforms: outbox,rename
  transforms.rename.type: org.apache.kafka.connect.transforms.RegexRouter
  transforms.rename.regex: '(.*)\.Or(.*)'
  transforms.rename.replacement: 'v2.$1.$2'
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'OrderPlaced', '{"a":1}'), (id(2), 'Other', 'k2', 'OrderPlaced', '{}')
