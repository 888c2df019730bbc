-- The events that a release has processed before the upgrade. The fixtures refer to them, so record again after a change.
-- Shipments are resent, orders are only delivered, and payments are parked.
INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload, created_at)
SELECT lpad(n::text, 32, '0')::uuid,
       CASE WHEN n <= 100 THEN 'shipment' WHEN n <= 110 THEN 'order' ELSE 'payment' END,
       'a-' || 1 + n % CASE WHEN n <= 100 THEN 10 ELSE 2 END,
       'seeded', jsonb_build_object('n', n), now() - interval '2 days'
FROM generate_series(1, 113) AS n;
