# Apicurio's default framing, with a nullable key.
rows:
  - INSERT INTO outbox VALUES (id(1), 'Order', 'k1', 'Placed', '{"a":"é"}'), (id(2), 'Order', '', 'Placed', NULL), (id(3), 'Other', NULL, 'Placed', '7')
