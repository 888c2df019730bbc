# Times and decimals in other modes than the default.
connector:
  time.precision.mode: adaptive_time_microseconds
  decimal.handling.mode: double
  value.converter: org.apache.kafka.connect.json.JsonConverter
  transforms.outbox.table.fields.additional.placement: >-
    num:header, anynum:header, tsz:header, ts3:header, ts6:header, d:header, tm3:header, tm:header,
    num:envelope, anynum:envelope, tsz:envelope, ts3:envelope, ts6:envelope, d:envelope, tm3:envelope, tm:envelope
tables:
  - |
    ALTER TABLE outbox ADD num numeric(10,2), ADD anynum numeric, ADD tsz timestamptz, ADD ts3 timestamp(3), ADD ts6 timestamp, ADD d date,
      ADD tm3 time(3), ADD tm time
rows:
  - |
    INSERT INTO outbox VALUES (id(1), 'Order', 'k', 'OrderPlaced', '{"a":1}',
      -129.95, 1.280, '2026-01-02 03:04:05.6+02', '2026-01-02 03:04:05.678', '2026-01-02 03:04:05.678901', '2026-01-02',
      '03:04:05.678', '03:04:05.678901')
