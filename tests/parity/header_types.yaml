# A header of every type.
connector:
  transforms.outbox.table.fields.additional.placement: >-
    b:header,i2:header,i8:header,f8:header,num:header,tsz:header,u:header,j:header,ts3:header,ts6:header,d:header,tm:header
tables:
  - |
    ALTER TABLE outbox ADD b bool, ADD i2 smallint, ADD i8 bigint, ADD f8 float8, ADD num numeric(10,2), ADD tsz timestamptz,
      ADD u uuid, ADD j jsonb, ADD ts3 timestamp(3), ADD ts6 timestamp, ADD d date, ADD tm time
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}', true, 7, 9007199254740993, 1.5, 129.95,
      '2026-01-02 03:04:05.678901+02', id(7), '{"x":[1,2]}', '2026-01-02 03:04:05.678', '2026-01-02 03:04:05.678901',
      '2026-01-02', '03:04:05.678')
