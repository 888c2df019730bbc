-- Estimates the time of an unrecorded migration. Rows that were created up to that time count as older than the migration.
-- The result is empty if all pending rows are newer.
-- The result is a time because an update changes a row's `xmin`, but not its creation time.
-- The mask makes each age unsigned, since `age` turns negative after two billion transactions.
WITH creation AS (
    SELECT xmin AS created_by FROM pg_attribute WHERE attrelid = $schedule_name$::regclass AND attname = 'ctid'
), migration AS (
    -- The values were lost no later than the last drop, and no later than the last change to the new column.
    SELECT greatest(min(age(xmin)::bigint & 4294967295) FILTER (WHERE attisdropped),
                    min(age(xmin)::bigint & 4294967295) FILTER (WHERE attnum = $column_number$)) AS migration_age
    FROM pg_attribute WHERE attrelid = $schedule_name$::regclass AND NOT xmin = (SELECT created_by FROM creation)
), last_rewrite AS (
    -- A rewrite by `ALTER TABLE` sets the `xmin` of every row, which hides its age. The `pg_depend` row of the TOAST table
    -- gets the same `xmin`, and so identifies that transaction.
    SELECT link.xmin AS rewritten_by FROM pg_class AS class
    JOIN pg_depend AS link ON link.classid = 'pg_class'::regclass AND link.objid = class.reltoastrelid AND link.deptype = 'i'
    WHERE class.oid = $schedule_name$::regclass AND NOT link.xmin = (SELECT created_by FROM creation)
)
-- The extra minute covers rows that were inserted after the migration got its transaction ID, but before it locked the table.
SELECT (extract(epoch FROM least(max(schedule_created_at) + interval '1 min', clock_timestamp())) * 1000000)::bigint AS micros
FROM $schedule$ AS pending
WHERE (age(pending.xmin)::bigint & 4294967295) >= (SELECT migration_age FROM migration)
   OR pending.xmin = (SELECT rewritten_by FROM last_rewrite LIMIT 1)
HAVING count(*) > 0
