# A header of each common type through JsonConverter without schemas.
connector:
  header.converter: org.apache.kafka.connect.json.JsonConverter
  header.converter.schemas.enable: "false"
  transforms.outbox.table.fields.additional.placement: >-
    b:header, i2:header, i4:header, i8:header, f4:header, f8:header, num:header, anynum:header,
    t:header, c:header, u:header, j:header, bin:header, tsz:header, tsz3:header, ts3:header,
    ts6:header, d:header, tm3:header, tm:header, e:header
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
