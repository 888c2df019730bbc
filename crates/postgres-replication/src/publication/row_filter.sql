-- The text of the row filter `prqual` of the table `prrelid`. Deparsing an expression locks its table, which a migration may
-- hold for hours. So a locked table's filter is deparsed for `pg_statistic` instead, and the column names are then replaced by
-- number. That needs column numbers below 30.
CASE WHEN prrelid <> ALL (ARRAY(SELECT relation FROM pg_locks WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock'))
          OR prqual::text ~ ':varattno ([3-9][0-9]|[0-9]{3,}) ' THEN pg_get_expr(prqual, prrelid) ELSE (
    SELECT string_agg(coalesce(CASE WHEN starts_with(token[1], 'sta') THEN (
               SELECT quote_ident(own.attname) FROM pg_attribute AS substitute JOIN pg_attribute AS own USING (attnum)
               WHERE substitute.attrelid = 'pg_statistic'::regclass AND substitute.attname = token[1]::name
                 AND own.attrelid = prrelid) END, token[1]), '' ORDER BY number)
    FROM regexp_matches(pg_get_expr(prqual, 'pg_statistic'::regclass), $$'[^']*'|"[^"]*"|\w+|[^'"\w]+$$, 'g')
         WITH ORDINALITY AS tokens (token, number)) END
