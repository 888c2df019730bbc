# An envelope member of each common type through JsonConverter with schemas.
connector:
  value.converter: org.apache.kafka.connect.json.JsonConverter
  transforms.outbox.table.fields.additional.placement: >-
    b:envelope, i2:envelope, i4:envelope, i8:envelope, f4:envelope, f8:envelope, num:envelope, anynum:envelope,
    t:envelope, c:envelope, u:envelope, j:envelope, bin:envelope, tsz:envelope, tsz3:envelope, ts3:envelope,
    ts6:envelope, d:envelope, tm3:envelope, tm:envelope, e:envelope
tables:
  - CREATE TYPE mood AS ENUM ('ok', 'sad')
  - |
    ALTER TABLE outbox ADD b bool, ADD i2 smallint, ADD i4 int, ADD i8 bigint, ADD f4 real, ADD f8 float8,
      ADD num numeric(10,2), ADD anynum numeric, ADD t text, ADD c char(4), ADD u uuid, ADD j jsonb,
      ADD bin bytea, ADD tsz timestamptz, ADD tsz3 timestamptz(3), ADD ts3 timestamp(3), ADD ts6 timestamp, ADD d date,
      ADD tm3 time(3), ADD tm time, ADD e mood
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}',
      true, 7, -8, 9007199254740993, 0.1, 1e21,
      -129.95, 1.280, 'a "b"', 'ab', id(7), '{"x":[1,2]}',
      '\x00ff41', '2026-01-02 03:04:05.6+02', '2026-01-02 03:04:05+02', '2026-01-02 03:04:05.678', '2026-01-02 03:04:05.678901', '2026-01-02',
      '03:04:05.678', '03:04:05.678901', 'sad')
  - INSERT INTO outbox VALUES (id(2), 'Order', 'k', 'OrderPlaced', NULL)
