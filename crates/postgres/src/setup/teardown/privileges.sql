-- $1 is the role, $2 has the OIDs of the outbox tables and their partitions, and $3 says whether the schema `pgoutbox` is dropped.
WITH relay_role AS (
    SELECT oid, quote_ident(rolname) AS name FROM pg_roles WHERE rolname = $1::text::name
), this_database AS (
    SELECT oid, datname, datdba, datacl FROM pg_database WHERE datname = current_database()
), other_database AS (
    -- Another relay may use the role in any database in which, or on which, it has privileges.
    SELECT DISTINCT used.oid, used.datname
    FROM relay_role, this_database, pg_shdepend, pg_database AS used
    WHERE refclassid = 'pg_authid'::regclass AND refobjid = relay_role.oid AND used.oid <> this_database.oid
      AND used.oid = CASE WHEN classid = 'pg_database'::regclass THEN objid ELSE dbid END
), own_schema AS (
    SELECT oid FROM pg_namespace WHERE nspname = 'pgoutbox'
), outbox AS (
    SELECT oid, relnamespace, relowner FROM pg_class WHERE oid = ANY ($2::bigint[]::oid[])
), relation AS (
    SELECT oid FROM outbox
    -- The sequences of the outbox's column defaults.
    UNION SELECT seqrelid FROM pg_attrdef
          JOIN pg_depend ON classid = 'pg_attrdef'::regclass AND objid = pg_attrdef.oid AND refclassid = 'pg_class'::regclass
          JOIN pg_sequence ON seqrelid = refobjid
          WHERE adrelid IN (SELECT oid FROM outbox)
    -- The inbox belongs to a consumer.
    UNION SELECT oid FROM pg_class
          WHERE relnamespace IN (SELECT oid FROM own_schema) AND relname NOT IN ('inbox', 'inbox_duplicates')
), object (place, catalog, oid, schema, target, column_list, owner, acl) AS (
    -- Every object on which `init` grants privileges.
    SELECT 1, 'pg_class'::regclass, class.oid, relnamespace,
           format('%s %I.%I', CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, nspname, relname), '', relowner, relacl
    FROM relation JOIN pg_class AS class USING (oid) JOIN pg_namespace AS schema ON schema.oid = relnamespace
    UNION ALL
    SELECT 2, 'pg_class'::regclass, class.oid, relnamespace,
           format('TABLE %I.%I', nspname, relname), format(' (%I)', attname), relowner, attacl
    FROM relation JOIN pg_class AS class USING (oid) JOIN pg_namespace AS schema ON schema.oid = relnamespace
    JOIN pg_attribute ON attrelid = class.oid AND NOT attisdropped AND attacl IS NOT NULL
    UNION ALL
    SELECT 3, 'pg_proc'::regclass, oid, pronamespace,
           'FUNCTION ' || (pg_identify_object('pg_proc'::regclass, oid, 0)).identity, '', proowner, proacl
    FROM pg_proc
    WHERE pronamespace IN (SELECT oid FROM own_schema) AND proname IN ('notify', 'make_partitions', 'drop_partition')
    UNION ALL
    SELECT 4, 'pg_namespace'::regclass, oid, oid, format('SCHEMA %I', nspname), '', nspowner, nspacl
    FROM pg_namespace
    WHERE oid IN (SELECT relnamespace FROM outbox UNION SELECT oid FROM own_schema)
    UNION ALL
    SELECT 5, 'pg_database'::regclass, oid, 0::oid, format('DATABASE %I', datname), '', datdba, datacl FROM this_database
), revocation (place, statement) AS (
    SELECT place, format('REVOKE %s ON %s FROM %s',
                         string_agg(DISTINCT privilege_type || column_list, ', '), target, relay_role.name)
    FROM relay_role, object, aclexplode(acl)
    WHERE grantee = relay_role.oid AND owner <> relay_role.oid
      AND NOT ($3::boolean AND schema IN (SELECT oid FROM own_schema))
    GROUP BY place, target, relay_role.name
    UNION ALL
    -- An administrator may have set these for the future tables of a pattern.
    SELECT 6, format('ALTER DEFAULT PRIVILEGES FOR ROLE %s%s REVOKE ALL ON TABLES FROM %s', defaclrole::regrole,
                     ' IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace::text, relay_role.name)
    FROM relay_role, pg_default_acl
    WHERE defaclobjtype = 'r' AND defaclrole <> relay_role.oid
      AND (defaclnamespace = 0 OR defaclnamespace IN (SELECT relnamespace FROM outbox))
      AND relay_role.oid IN (SELECT grantee FROM aclexplode(defaclacl))
    UNION ALL
    -- The memberships that `init` and `check` advise. They apply to all databases.
    SELECT DISTINCT 7, format('REVOKE %I FROM %s', granted.rolname, relay_role.name)
    FROM relay_role JOIN pg_auth_members ON member = relay_role.oid JOIN pg_roles AS granted ON granted.oid = roleid
    WHERE granted.rolname IN ('pg_monitor', 'rds_replication') AND NOT EXISTS (SELECT FROM other_database)
), other_use AS (
    SELECT pg_describe_object(classid, objid, objsubid) AS description
    FROM relay_role, this_database, pg_shdepend
    WHERE refclassid = 'pg_authid'::regclass AND refobjid = relay_role.oid
      AND dbid IN (0, this_database.oid)
      AND NOT (classid = 'pg_database'::regclass AND objid <> this_database.oid)
      -- The relay's publications are reported by their own steps, and memberships end with the role.
      AND classid NOT IN ('pg_publication'::regclass, 'pg_default_acl'::regclass, 'pg_auth_members'::regclass)
      AND NOT EXISTS (SELECT FROM object
                      WHERE catalog = classid AND object.oid = objid
                        AND (deptype = 'a' OR $3::boolean AND schema IN (SELECT oid FROM own_schema)))
)
SELECT ARRAY(SELECT statement FROM revocation ORDER BY place, statement) AS revocations,
       (SELECT min(description) FROM other_use) AS other_use,
       (SELECT min(datname::text) FROM other_database) AS other_database,
       ARRAY(SELECT slot_name::text FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid
             WHERE NOT pg_has_role(usesysid, relay_role.oid, 'USAGE')) AS slots_of_other_roles,
       -- `init` grants INSERT only for moving scheduled events.
       EXISTS (SELECT FROM outbox
               WHERE pg_has_role(relay_role.oid, relowner, 'USAGE')
                  OR has_any_column_privilege(relay_role.oid, outbox.oid, 'INSERT')
                     AND NOT EXISTS (SELECT FROM pg_class AS schedule
                                     WHERE schedule.relnamespace IN (SELECT oid FROM own_schema)
                                       AND schedule.relkind = 'r' AND schedule.relname ~ '^scheduled_'
                                       AND has_table_privilege(relay_role.oid, schedule.oid, 'DELETE'))) AS is_application_role
FROM relay_role
