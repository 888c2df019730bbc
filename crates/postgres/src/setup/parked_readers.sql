WITH parked AS (
    SELECT class.oid, relnamespace, coalesce(relacl, acldefault('r', relowner)) AS acl
    FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace
    WHERE nspname = 'pgoutbox' AND relname = 'parked'
), any_table AS (
    SELECT class.oid, nspname::text AS schema, relname::text AS name, format('%I.%I', nspname, relname) AS quoted
    FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = relnamespace
    WHERE relkind IN ('r', 'p')
), limited_role AS (
    -- An administrator, or a role that may replicate, can read the whole database anyway.
    SELECT oid, rolname, rolcanlogin FROM pg_roles AS role
    WHERE NOT (rolsuper OR rolcreaterole OR rolreplication)
      AND NOT EXISTS (SELECT FROM pg_roles AS rds WHERE rds.rolname = 'rds_replication' AND pg_has_role(role.oid, rds.oid, 'MEMBER'))
), own_role AS (
    SELECT role.oid, NOT has_table_privilege(role.oid, parked.oid, 'SELECT') AS is_new
    FROM pg_roles AS role, parked WHERE rolname = $role$::name
), other_relay AS (
    SELECT state.resend AS registry
    FROM pgoutbox.relay LEFT JOIN pgoutbox.relay AS state ON state.slot = relay.slot || '/state'
    WHERE relay.slot NOT LIKE '%/state' AND relay.slot <> $slot$
), own_source (table_oid) AS (
    -- NULL stands for events without a table to grant, such as logical messages.
    SELECT any_table.oid FROM ($own_tables$) AS wanted (schema, name) LEFT JOIN any_table USING (schema, name)
    UNION SELECT NULL WHERE $reads_messages$
), other_source (table_oid) AS (
    -- The recorded name is outdated after a rename, and the recorded OID after a restore.
    SELECT coalesce(by_name.oid, by_oid.oid)
    FROM other_relay CROSS JOIN jsonb_each(registry -> 'tables') AS entry
    LEFT JOIN any_table AS by_name ON (by_name.schema, by_name.name) = (value #>> '{name,schema}', value #>> '{name,table}')
    LEFT JOIN any_table AS by_oid ON by_oid.oid = key::oid
    -- A relay that a script has set up records its tables only when it first runs.
    UNION SELECT NULL FROM other_relay WHERE registry IS NULL OR registry -> 'prefixes' <> '[]'
), access (role_oid, table_oid) AS (
    -- This relay's role reaches the events of the other relays.
    SELECT own_role.oid, table_oid FROM own_role, other_source
    WHERE $polls$ AND (is_new OR table_oid IS NOT NULL)
      AND NOT EXISTS (SELECT FROM own_source WHERE own_source.table_oid = other_source.table_oid)
    UNION
    -- Their roles reach this relay's events. No role is recorded, so each one that may park events counts.
    SELECT role.oid, table_oid FROM parked, own_role, own_source, limited_role AS role
    WHERE EXISTS (SELECT FROM other_relay)
      AND role.oid IN (SELECT grantee FROM aclexplode(acl) WHERE privilege_type = 'INSERT')
      AND has_schema_privilege(role.oid, relnamespace, 'USAGE') AND has_table_privilege(role.oid, parked.oid, 'SELECT')
      AND role.oid <> own_role.oid AND rolname <> current_user
      AND (rolcanlogin OR NOT pg_has_role(own_role.oid, role.oid, 'MEMBER'))
), exposure AS (
    SELECT rolname, quoted
    FROM access JOIN limited_role ON limited_role.oid = role_oid LEFT JOIN any_table ON any_table.oid = table_oid
    WHERE has_table_privilege(role_oid, table_oid, 'SELECT') IS NOT TRUE
), consent (statement) AS (
    SELECT format('GRANT SELECT ON %s TO %I', string_agg(quoted, ', ' ORDER BY quoted), rolname)
    FROM exposure WHERE quoted IS NOT NULL GROUP BY rolname
    UNION
    -- Without a table to grant, the role's own grant on the parked events is the consent.
    SELECT format('GRANT SELECT ON pgoutbox.parked TO %I', $role$::text)
    FROM own_role, exposure WHERE is_new AND quoted IS NULL
)
SELECT is_new OR (NOT EXISTS (SELECT FROM pgoutbox.relay WHERE slot = $slot$)
                  AND EXISTS (SELECT FROM consent)) AS is_new,
       (SELECT string_agg(DISTINCT format('`%s`', rolname), ', ') FROM exposure) AS readers,
       coalesce((SELECT string_agg(statement, '; ' ORDER BY statement) FROM consent), '') AS consent_sql
FROM own_role
WHERE EXISTS (SELECT FROM exposure)
