-- The OIDs of the table `class`, and of its partitions or inheritance children at any depth.
-- `pg_partition_tree` would lock each of them. Leaves are not searched for children, which could take quadratic time.
WITH RECURSIVE member (oid, has_children) AS (
    SELECT class.oid, class.relhassubclass
    UNION
    SELECT inhrelid, child.relhassubclass
    FROM member
    CROSS JOIN LATERAL (SELECT inhrelid FROM pg_inherits WHERE inhparent = member.oid OFFSET 0) AS link
    CROSS JOIN LATERAL (SELECT relhassubclass FROM pg_class WHERE oid = inhrelid AND relpersistence <> 't' OFFSET 0) AS child
    WHERE member.has_children)
SELECT array_agg(oid ORDER BY oid) AS members FROM member
