-- Publishing only inserts lets the application update and delete rows without a replica identity.
-- Rows in partitions are published under the name of the root table.
CREATE PUBLICATION pgoutbox FOR TABLE public.outbox
    WITH (publish = 'insert', publish_via_partition_root = true);
-- `pgoutbox drop` removes the publication only if it has this comment.
COMMENT ON PUBLICATION pgoutbox IS 'pgoutbox: created by `pgoutbox init`';
