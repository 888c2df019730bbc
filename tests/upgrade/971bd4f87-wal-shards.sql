-- Recorded by `dev/test-upgrade record`; do not edit. tests/it/release/upgrade/fixture.rs explains the placeholders.
CREATE SCHEMA pgoutbox;
CREATE TABLE pgoutbox.audit (
    relay text NOT NULL COLLATE pg_catalog."C",
    accounted_until timestamp with time zone,
    expired_before timestamp with time zone,
    cursors text
);
COMMENT ON TABLE pgoutbox.audit IS 'pgoutbox: the progress of the receipt audit';
CREATE TABLE pgoutbox.parked (
    slot text NOT NULL,
    commit_lsn pg_lsn NOT NULL,
    ordinal bigint NOT NULL,
    id text NOT NULL,
    fate text NOT NULL,
    sink text,
    destination text NOT NULL,
    key text[],
    aggregate_id text,
    event_type text,
    code text,
    reason text,
    fix text,
    class text,
    attempts bigint DEFAULT 0 NOT NULL,
    first_tried_at timestamp with time zone,
    last_tried_at timestamp with time zone,
    committed_at timestamp with time zone NOT NULL,
    parked_at timestamp with time zone DEFAULT now() NOT NULL,
    skipped_at timestamp with time zone,
    skipped_by text,
    skip_reason text,
    xid bigint NOT NULL,
    table_schema text NOT NULL,
    table_name text NOT NULL,
    column_names text[] NOT NULL,
    column_types bigint[] NOT NULL,
    column_values text[] NOT NULL,
    column_lengths bigint[],
    is_escaped boolean NOT NULL,
    size bigint NOT NULL,
    id_hash bigint NOT NULL,
    unit_hash bigint NOT NULL,
    CONSTRAINT parked_fate_check CHECK ((fate = ANY (ARRAY['parked'::text, 'halted'::text, 'dead'::text, 'skipped'::text])))
);
COMMENT ON TABLE pgoutbox.parked IS 'pgoutbox: events that could not be delivered yet; see `pgoutbox parked`';
CREATE TABLE pgoutbox.receipts (
    relay text NOT NULL COLLATE pg_catalog."C",
    table_oid bigint NOT NULL,
    table_name text NOT NULL COLLATE pg_catalog."C",
    written_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    number bigint NOT NULL,
    oldest_created timestamp with time zone,
    newest_created timestamp with time zone,
    settled_from timestamp with time zone NOT NULL,
    outcomes bytea NOT NULL,
    details bytea NOT NULL,
    keys bytea NOT NULL
);
ALTER TABLE ONLY pgoutbox.receipts ALTER COLUMN details SET STORAGE EXTERNAL;
ALTER TABLE ONLY pgoutbox.receipts ALTER COLUMN keys SET STORAGE EXTERNAL;
COMMENT ON TABLE pgoutbox.receipts IS 'pgoutbox: the outcome of each event; see `pgoutbox trace`';
ALTER TABLE pgoutbox.receipts ALTER COLUMN number ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pgoutbox.receipts_number_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE pgoutbox.relay (
    slot text NOT NULL,
    system_identifier text NOT NULL,
    timeline bigint NOT NULL,
    created_lsn pg_lsn NOT NULL,
    created_at timestamp with time zone,
    updated_at timestamp with time zone DEFAULT now() NOT NULL,
    slot_limit pg_lsn,
    published_from pg_snapshot,
    published_to pg_snapshot,
    published_at timestamp with time zone,
    published_of text,
    home oid DEFAULT 'pgoutbox.relay'::regclass,
    epoch bigint DEFAULT 0 NOT NULL,
    polled text,
    held_by text,
    held_until timestamp with time zone,
    resend jsonb,
    format integer DEFAULT 1 NOT NULL,
    probe_epoch bigint
);
COMMENT ON TABLE pgoutbox.relay IS 'pgoutbox: one row a slot that was created or adopted; delete it only to begin afresh';
CREATE TABLE pgoutbox.scheduled_outbox (
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    type text NOT NULL,
    payload jsonb,
    dropped_6 integer,
    dropped_7 integer,
    dropped_8 integer,
    deliver_at timestamp with time zone NOT NULL,
    error text,
    schedule_id bigint NOT NULL,
    schedule_created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    schedule_retry_at timestamp with time zone
)
WITH (autovacuum_vacuum_scale_factor='0.02', vacuum_index_cleanup='on');
COMMENT ON TABLE pgoutbox.scheduled_outbox IS 'Scheduled events for public.outbox';
ALTER TABLE pgoutbox.scheduled_outbox ALTER COLUMN schedule_id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pgoutbox.scheduled_outbox_schedule_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE pgoutbox.unaccounted (
    relay text NOT NULL COLLATE pg_catalog."C",
    table_oid bigint NOT NULL,
    table_name text NOT NULL COLLATE pg_catalog."C",
    key bytea NOT NULL,
    id text NOT NULL,
    id_column text NOT NULL,
    created_at timestamp with time zone,
    found_at timestamp with time zone DEFAULT now() NOT NULL
);
COMMENT ON TABLE pgoutbox.unaccounted IS 'pgoutbox: published rows without a receipt; see `pgoutbox audit`';
CREATE TABLE public.outbox (
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    aggregate_type text NOT NULL,
    aggregate_id text NOT NULL,
    type text NOT NULL,
    payload jsonb,
    created_at timestamp with time zone DEFAULT now() NOT NULL,
    seq bigint NOT NULL,
    xid xid8 DEFAULT pg_current_xact_id() NOT NULL
);
ALTER TABLE public.outbox ALTER COLUMN seq ADD GENERATED BY DEFAULT AS IDENTITY (
    SEQUENCE NAME public.outbox_seq_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY pgoutbox.audit
    ADD CONSTRAINT audit_pkey PRIMARY KEY (relay);
ALTER TABLE ONLY pgoutbox.parked
    ADD CONSTRAINT parked_pkey PRIMARY KEY (slot, commit_lsn, ordinal, id_hash);
ALTER TABLE ONLY pgoutbox.receipts
    ADD CONSTRAINT receipts_pkey PRIMARY KEY (relay, table_oid, table_name, written_at, number);
ALTER TABLE ONLY pgoutbox.relay
    ADD CONSTRAINT relay_pkey PRIMARY KEY (slot);
ALTER TABLE ONLY pgoutbox.scheduled_outbox
    ADD CONSTRAINT scheduled_outbox_pkey PRIMARY KEY (schedule_id);
ALTER TABLE ONLY pgoutbox.unaccounted
    ADD CONSTRAINT unaccounted_pkey PRIMARY KEY (relay, table_oid, key);
ALTER TABLE ONLY public.outbox
    ADD CONSTRAINT outbox_pkey PRIMARY KEY (id);
CREATE INDEX parked_unit ON pgoutbox.parked USING btree (slot, unit_hash, commit_lsn, ordinal);
CREATE INDEX scheduled_outbox_aggregate_id_idx ON pgoutbox.scheduled_outbox USING btree (aggregate_id);
CREATE INDEX scheduled_outbox_deliver_at_schedule_id_idx ON pgoutbox.scheduled_outbox USING btree (deliver_at, schedule_id) WHERE (error IS NULL);
CREATE INDEX scheduled_outbox_id_idx ON pgoutbox.scheduled_outbox USING btree (id);
CREATE INDEX scheduled_outbox_schedule_retry_at_idx ON pgoutbox.scheduled_outbox USING btree (schedule_retry_at) WHERE (error IS NOT NULL);
CREATE PUBLICATION ${name}_0of2 WITH (publish = 'insert', publish_via_partition_root = true);
COMMENT ON PUBLICATION ${name}_0of2 IS 'pgoutbox: created by `pgoutbox init`';
CREATE PUBLICATION ${name}_1of2 WITH (publish = 'insert', publish_via_partition_root = true);
COMMENT ON PUBLICATION ${name}_1of2 IS 'pgoutbox: created by `pgoutbox init`';
ALTER PUBLICATION ${name}_0of2 ADD TABLE ONLY public.outbox WHERE ((((COALESCE(hashtextextended(aggregate_id, (0)::bigint), (0)::bigint) & (2147483647)::bigint) % (2)::bigint) = 0));
ALTER PUBLICATION ${name}_1of2 ADD TABLE ONLY public.outbox WHERE ((((COALESCE(hashtextextended(aggregate_id, (0)::bigint), (0)::bigint) & (2147483647)::bigint) % (2)::bigint) = 1));
GRANT USAGE ON SCHEMA pgoutbox TO ${name};
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pgoutbox.audit TO ${name};
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pgoutbox.parked TO ${name};
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pgoutbox.receipts TO ${name};
GRANT SELECT,INSERT,UPDATE ON TABLE pgoutbox.relay TO ${name};
GRANT SELECT,DELETE,UPDATE ON TABLE pgoutbox.scheduled_outbox TO ${name};
GRANT SELECT ON SEQUENCE pgoutbox.scheduled_outbox_schedule_id_seq TO ${name};
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pgoutbox.unaccounted TO ${name};
GRANT SELECT,INSERT ON TABLE public.outbox TO ${name};
ALTER TABLE pgoutbox.scheduled_outbox DROP dropped_6;
ALTER TABLE pgoutbox.scheduled_outbox DROP dropped_7;
ALTER TABLE pgoutbox.scheduled_outbox DROP dropped_8;

-- State
INSERT INTO pgoutbox.audit OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.audit, $rows$[]$rows$);
INSERT INTO pgoutbox.parked OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.parked, $rows$[
    {
        "id": "00000000-0000-0000-0000-000000000112",
        "fix": "`kafka-configs.sh --bootstrap-server ${brokers} --alter --entity-type topics --entity-name ${topics}payment --add-config max.message.bytes=18875392`",
        "key": [
            "payment",
            "a-1"
        ],
        "xid": ${seed_xid},
        "code": "MSG_SIZE_TOO_LARGE",
        "fate": "parked",
        "sink": "events",
        "size": 363,
        "slot": "${slot_1}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 7045990321347540052,
        "ordinal": 65,
        "attempts": 1,
        "parked_at": "${yesterday}T13:02:52.316441+00:00",
        "unit_hash": 3567586582936165985,
        "commit_lsn": "${lsn:-120912}",
        "event_type": "seeded",
        "is_escaped": false,
        "skipped_at": null,
        "skipped_by": null,
        "table_name": "outbox",
        "destination": "${topics}payment",
        "skip_reason": null,
        "aggregate_id": "a-1",
        "column_names": [
            "id",
            "aggregate_type",
            "aggregate_id",
            "type",
            "payload",
            "created_at",
            "seq",
            "xid"
        ],
        "column_types": [
            2950,
            25,
            25,
            25,
            3802,
            1184,
            20,
            5069
        ],
        "committed_at": "${yesterday}T13:02:41.801382+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000112",
            "payment",
            "a-1",
            "seeded",
            "{\"n\": 112}",
            "2027-01-08 13:02:41.790881+00",
            "112",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:42.221937+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:42.221937+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000111",
        "fix": "`kafka-configs.sh --bootstrap-server ${brokers} --alter --entity-type topics --entity-name ${topics}payment --add-config max.message.bytes=18875392`",
        "key": [
            "payment",
            "a-2"
        ],
        "xid": ${seed_xid},
        "code": "MSG_SIZE_TOO_LARGE",
        "fate": "parked",
        "sink": "events",
        "size": 363,
        "slot": "${slot_0}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 6127599902831605187,
        "ordinal": 45,
        "attempts": 1,
        "parked_at": "${yesterday}T13:02:52.461299+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-120912}",
        "event_type": "seeded",
        "is_escaped": false,
        "skipped_at": null,
        "skipped_by": null,
        "table_name": "outbox",
        "destination": "${topics}payment",
        "skip_reason": null,
        "aggregate_id": "a-2",
        "column_names": [
            "id",
            "aggregate_type",
            "aggregate_id",
            "type",
            "payload",
            "created_at",
            "seq",
            "xid"
        ],
        "column_types": [
            2950,
            25,
            25,
            25,
            3802,
            1184,
            20,
            5069
        ],
        "committed_at": "${yesterday}T13:02:41.801382+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000111",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 111}",
            "2027-01-08 13:02:41.790881+00",
            "111",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:42.250165+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:42.250165+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000113",
        "fix": null,
        "key": [
            "payment",
            "a-2"
        ],
        "xid": ${seed_xid},
        "code": null,
        "fate": "parked",
        "sink": "events",
        "size": 363,
        "slot": "${slot_0}",
        "class": null,
        "reason": null,
        "id_hash": -5119971997523293666,
        "ordinal": 46,
        "attempts": 0,
        "parked_at": "${yesterday}T13:02:52.461299+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-120912}",
        "event_type": "seeded",
        "is_escaped": false,
        "skipped_at": null,
        "skipped_by": null,
        "table_name": "outbox",
        "destination": "${topics}payment",
        "skip_reason": null,
        "aggregate_id": "a-2",
        "column_names": [
            "id",
            "aggregate_type",
            "aggregate_id",
            "type",
            "payload",
            "created_at",
            "seq",
            "xid"
        ],
        "column_types": [
            2950,
            25,
            25,
            25,
            3802,
            1184,
            20,
            5069
        ],
        "committed_at": "${yesterday}T13:02:41.801382+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000113",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 113}",
            "2027-01-08 13:02:41.790881+00",
            "113",
            "${seed_xid}"
        ],
        "last_tried_at": null,
        "column_lengths": null,
        "first_tried_at": null
    },
    {
        "id": "00000000-0000-0000-0000-000000000116",
        "fix": "check the receiver's log; the relay keeps retrying",
        "key": null,
        "xid": ${seed_xid},
        "code": "HTTP_503",
        "fate": "parked",
        "sink": "hooks",
        "size": 357,
        "slot": "${slot_0}",
        "class": "transient {\"attempts\":1,\"code\":\"HTTP_422\",\"destination\":\"/dead\",\"reason\":\"`http://127.0.0.1:45523` responded with 422 Unprocessable Entity (HTTP_422)\"}",
        "reason": "`http://127.0.0.1:45523` responded with 503 Service Unavailable",
        "id_hash": -9167712744088086134,
        "ordinal": 49,
        "attempts": 12,
        "parked_at": "${yesterday}T13:02:51.955834+00:00",
        "unit_hash": 4786488936022339438,
        "commit_lsn": "${lsn:-120912}",
        "event_type": "leftover",
        "is_escaped": false,
        "skipped_at": null,
        "skipped_by": null,
        "table_name": "outbox",
        "destination": "/dead",
        "skip_reason": null,
        "aggregate_id": "r-1",
        "column_names": [
            "id",
            "aggregate_type",
            "aggregate_id",
            "type",
            "payload",
            "created_at",
            "seq",
            "xid"
        ],
        "column_types": [
            2950,
            25,
            25,
            25,
            3802,
            1184,
            20,
            5069
        ],
        "committed_at": "${yesterday}T13:02:41.801382+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000116",
            "complaint",
            "r-1",
            "leftover",
            "{\"n\": 116}",
            "2027-01-08 13:02:41.790881+00",
            "116",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:53.731726+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:41.865998+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.receipts OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.receipts, $rows$[
    {
        "keys": "\\x54e67fd1913dfcc3d0f0",
        "relay": "${name}",
        "number": 1,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.86938+00:00",
        "settled_from": "${yesterday}T13:02:41.864272+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x90537a5b5233cddad0f0",
        "relay": "${name}",
        "number": 2,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.888426+00:00",
        "settled_from": "${yesterday}T13:02:41.876941+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x773937731d4f15cdd0f0",
        "relay": "${name}",
        "number": 3,
        "details": "\\x00000100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.896604+00:00",
        "settled_from": "${yesterday}T13:02:41.890413+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xb74dc8c7105783efd0f0dbc0e0daea64e0ecd0f048ea933b836059ded0f0773fc5d6e14c7eb7d0f0fb28a3ace044d943d0f00851aebf6f5c12e6d0f0139f5790327e70dad0f0070f96f3ecc6cbb0d0f0b76baed3a7013cd0d0f05f25df0d2ae5ad75d0f05634b6b55b3b682ed0f0ae493d4b69d3cad1d0f0c4a033afc781b9d0d0f003eada28dcffc5ead0f02892dbddee59380ad0f0904821f7b3a9a29dd0f0f403259804a9e6f5d0f002ba7c90e0afcb55d0f0a975dec7f71cde34d0f07c4dc595b251fefed0f0ce5b258fd23649f4d0f0444eab2f671ab964d0f00ea16d4835f85774d0f0b9aad04dc9dd170dd0f052d4eb7207be8634d0f07255d449294ed102d0f06f1f49ff86b30101d0f03fee092f3245657bd0f0f7e3a03de185efddd0f0880a106d43e941c1d0f0025959a5bb18140bd0f0c357c162c2429c06d0f02eea03d5db03e9a3d0f02e5d5aac0f6101b7d0f059e0b79ad8394643d0f05b6cdab8698766c8d0f015a78263cad68be3d0f0dd6e7d45d72c6c5cd0f0cf501761cb0c51dcd0f0d35cf008e1be2104d0f09953dc827666987fd0f07f68a1d68dfd7711d0f0d749d3cf688cf98ad0f01166ba70d9b92a34d0f080de40a420633a8fd0f003f4c4dd582b917dd0f027ae4e6742421a77d0f07be4a81a288c83fbd0f0916c19d2772d1489d0f0d2af84d97762d8a9d0f03bdbb3295dd559d1d0f04fc7f30e7e44a717d0f0e3a51ec19e0cecb4d0f092b8b3b97526ead3d0f084b546dbaca289b6d0f07db5849663bd9cc5d0f039e6e3f1b03e6e38d0f03f4ba380ed45c886d0f03a387e1c0358247cd0f0",
        "relay": "${name}",
        "number": 4,
        "details": "\\x0000010100000102000001030000010400000105000001060000010700000108000001090000010a0000010b0000010c0000010d0000010e0000010f000001100000011100000112000001130000011400000115000001160000011700000118000001190000011a0000011b0000011c0000011d0000011e0000011f000001200000012100000122000001230000012400000125000001260000012700000128000001290000012a0000012b0000012c0000012d0000012e0000012f000001300000013100000132000001330000013400000135000001360000013700000138000001390000013a0000013b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.911598+00:00",
        "settled_from": "${yesterday}T13:02:41.910715+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x45548504023dd9b0d0f0",
        "relay": "${name}",
        "number": 5,
        "details": "\\x0000013c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.979208+00:00",
        "settled_from": "${yesterday}T13:02:41.978454+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xc100870130178c12d0f0",
        "relay": "${name}",
        "number": 6,
        "details": "\\x00000200",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:41.983535+00:00",
        "settled_from": "${yesterday}T13:02:41.982764+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xfeed75bab2e9b7e1d0f0",
        "relay": "${name}",
        "number": 7,
        "details": "\\x00000300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.018423+00:00",
        "settled_from": "${yesterday}T13:02:42.016686+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d3d0f03e95db2e876dae31d0f06ba607f597bd972ed0f08055f4d1b2f3936bd0f0a5a3e96be8ec5746d0f0ba569f8f9ed9c44cd0f001a85f65523c872ad0f0cd168d54e8df656fd0f05fc7a51033e65b5cd0f0399da729a4e19fddd0f0edd797f82e8b288bd0f08767f08947903a5ed0f0f2204a6e67131be7d0f0e2067c0fc723a928d0f06d99a1d0d0cf60cbd0f0ad9735c7a2ee761dd0f09671d93048591638d0f0c3fe27250f84f997d0f03c2eea98a0331887d0f044329e068c943eb8d0f02dd302d791e39186d0f08d8095710d57bdd2d0f0c3bf892f022113d1d0f05870a6b48ba95e1cd0f09ef8175b479a3d18d0f0bbd34b762b8beaf2d0f0587b17fad3bf17ecd0f09e681057485ca4c7d0f0e21a25d477f937dad0f05988d016d02439f4d0f06ef689ffb4cef78fd0f0c6cefbe9915dad5fd0f080d7a483240d9fa3d0f0e3c2b1fee64b783fd0f01c8ca0f2e3e7b4d8d0f0ac8c845abe7e5d59d0f0e378d0d8f1147f50d0f0f3a17111d520ebe0d0f09f997feaee4c73d4d0f0",
        "relay": "${name}",
        "number": 8,
        "details": "\\x0000013d0000013e0000013f000001400000014100000142000001430000014400000145000001460000014700000148000001490000014a0000014b0000014c0000014d0000014e0000014f000001500000015100000152000001530000015400000155000001560000015700000158000001590000015a0000015b0000015c0000015d0000015e0000015f00000160000001610000016200000163",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.052137+00:00",
        "settled_from": "${yesterday}T13:02:42.021825+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xda8f9e30a55baeddd0f0",
        "relay": "${name}",
        "number": 9,
        "details": "\\x00000201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.193453+00:00",
        "settled_from": "${yesterday}T13:02:42.192822+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xbe0f09f10c9cd001d0f0",
        "relay": "${name}",
        "number": 10,
        "details": "\\x00000202",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.224274+00:00",
        "settled_from": "${yesterday}T13:02:42.221786+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x78d9dc1fa9e09fcfd0f0",
        "relay": "${name}",
        "number": 11,
        "details": "\\x00000301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.251043+00:00",
        "settled_from": "${yesterday}T13:02:42.249972+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x550c5aa1f21c713cd0f0db94878bf627ab90d0f0",
        "relay": "${name}",
        "number": 12,
        "details": "\\x0000020300050204",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.260551+00:00",
        "settled_from": "${yesterday}T13:02:42.227446+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xa7ca045ae421c99ed0f084cee21f9615a63cd0f0f82f62850b81a76ed0f0",
        "relay": "${name}",
        "number": 13,
        "details": "\\x0000030200000303000a0304",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:42.288531+00:00",
        "settled_from": "${yesterday}T13:02:42.264554+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x54e67fd1913dfcc3d0f0",
        "relay": "${name}",
        "number": 14,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473222c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:53.423316+00:00",
        "settled_from": "${yesterday}T13:02:53.405432+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x3e95db2e876dae31d0f0",
        "relay": "${name}",
        "number": 15,
        "details": "\\x00000164",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:57.787882+00:00",
        "settled_from": "${yesterday}T13:02:57.787139+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xfb28a3ace044d943d0f0",
        "relay": "${name}",
        "number": 16,
        "details": "\\x00000165",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:57.813003+00:00",
        "settled_from": "${yesterday}T13:02:57.812201+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xba569f8f9ed9c44cd0f0",
        "relay": "${name}",
        "number": 17,
        "details": "\\x00000166",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.010663+00:00",
        "settled_from": "${yesterday}T13:02:58.004662+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x5634b6b55b3b682ed0f0",
        "relay": "${name}",
        "number": 18,
        "details": "\\x00000167",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.038083+00:00",
        "settled_from": "${yesterday}T13:02:58.037288+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x399da729a4e19fddd0f0",
        "relay": "${name}",
        "number": 19,
        "details": "\\x00000168",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.212307+00:00",
        "settled_from": "${yesterday}T13:02:58.209742+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xf403259804a9e6f5d0f0",
        "relay": "${name}",
        "number": 20,
        "details": "\\x00000169",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.23896+00:00",
        "settled_from": "${yesterday}T13:02:58.236431+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xe2067c0fc723a928d0f0",
        "relay": "${name}",
        "number": 21,
        "details": "\\x0000016a",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.432541+00:00",
        "settled_from": "${yesterday}T13:02:58.431025+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x0ea16d4835f85774d0f0",
        "relay": "${name}",
        "number": 22,
        "details": "\\x0000016b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.456465+00:00",
        "settled_from": "${yesterday}T13:02:58.453849+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xc3fe27250f84f997d0f0",
        "relay": "${name}",
        "number": 23,
        "details": "\\x0000016c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.636178+00:00",
        "settled_from": "${yesterday}T13:02:58.635322+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\xf7e3a03de185efddd0f0",
        "relay": "${name}",
        "number": 24,
        "details": "\\x0000016d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.66138+00:00",
        "settled_from": "${yesterday}T13:02:58.660222+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    },
    {
        "keys": "\\x59e0b79ad8394643d0f0",
        "relay": "${name}",
        "number": 25,
        "details": "\\x0000016e",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64393665333665652e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:58.885362+00:00",
        "settled_from": "${yesterday}T13:02:58.884573+00:00",
        "newest_created": "2027-01-08T13:02:41.790881+00:00",
        "oldest_created": "2027-01-08T13:02:41.790881+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.relay OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.relay, $rows$[
    {
        "home": null,
        "slot": "${name}/scheduled_outbox/schedule/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"identity\":\"${system_identifier}/${schedule_oid}\",\"columns\":{\"aggregate_id\":{\"number\":3,\"initial_default\":null},\"aggregate_type\":{\"number\":2,\"initial_default\":null},\"deliver_at\":{\"number\":9,\"initial_default\":null},\"error\":{\"number\":10,\"initial_default\":null},\"event_type\":{\"number\":4,\"initial_default\":null},\"id\":{\"number\":1,\"initial_default\":null},\"payload\":{\"number\":5,\"initial_default\":null},\"schedule_created_at\":{\"number\":12,\"initial_default\":null},\"schedule_id\":{\"number\":11,\"initial_default\":null},\"schedule_retry_at\":{\"number\":13,\"initial_default\":null},\"type\":{\"number\":4,\"initial_default\":null}},\"losses\":{}}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:41.804926+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${slot_1}/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"slot\",\"position\":\"${lsn:-13424}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-22496}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 13:02:42.736535+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
        "resend": {
            "names": [
                {
                    "table": "outbox",
                    "schema": "public"
                }
            ],
            "shard": {
                "of": 2,
                "set": "${name}",
                "index": 1,
                "replaces": null,
                "is_pending": false
            },
            "tables": {
                "${outbox_oid}": {
                    "key": {
                        "column": "aggregate_id",
                        "number": 3,
                        "function": "hashtextextended"
                    },
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "order": 7,
                    "filter": "(COALESCE(hashtextextended(\"aggregate_id\", 0), 0) & 2147483647) % 2 = 1",
                    "columns": {
                        "uses": {
                            "id": 1,
                            "payload": 5,
                            "created_at": 6,
                            "event_type": 4,
                            "aggregate_id": 3,
                            "aggregate_type": 2
                        },
                        "names": {
                            "1": [
                                "id"
                            ],
                            "2": [
                                "aggregate_type"
                            ],
                            "3": [
                                "aggregate_id"
                            ],
                            "4": [
                                "event_type",
                                "type"
                            ],
                            "5": [
                                "payload"
                            ],
                            "6": [
                                "created_at"
                            ],
                            "7": [
                                "seq"
                            ],
                            "8": [
                                "xid"
                            ]
                        },
                        "event_columns": {
                            "1": 2950,
                            "2": 25,
                            "3": 25,
                            "4": 25,
                            "5": 3802
                        },
                        "last_original_number": 8
                    },
                    "horizon": {
                        "filter": "(COALESCE(hashtextextended(\"aggregate_id\", 0), 0) & 2147483647) % 2 = 1",
                        "columns": "id:2950/created_at:1184:6",
                        "horizon": {
                            "xid": ${before_seed_xid},
                            "time": "${yesterday}T13:02:40.623194Z"
                        }
                    },
                    "progress": {
                        "horizon": ${before_seed_xid},
                        "snapshot": "${before_seed}"
                    },
                    "xid_column": 8,
                    "fingerprint": "${outbox_oid}/${publication_oid_1}/${publication_xmin_1}/${publication_rel_oid_1}",
                    "caught_up_xid": 0,
                    "filter_columns": {
                        "aggregate_id": 3
                    }
                }
            },
            "patterns": [
            ],
            "prefixes": [
            ],
            "receipts": {
                "horizon": {
                    "xid": ${before_seed_xid},
                    "time": "${yesterday}T13:02:40.623194Z"
                },
                "timeline": 1
            },
            "deletions": {
                "${outbox_oid}": {
                    "period": ${statistics_period},
                    "is_streamed": true
                }
            },
            "deployment": {
                "kind": "configured",
                "sinks": [
                    {
                        "kind": "kafka",
                        "name": "events",
                        "address_digest": "vKgfmufMFHFNSrhr"
                    },
                    {
                        "kind": "http",
                        "name": "hooks",
                        "address_digest": "rAewqu3BOxt5fqBu"
                    }
                ],
                "relay_name": "orders"
            },
            "publication": "${slot_1}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:58.397419+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": "1e3653d02d4f2097d40f20d46150d177",
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${name}/token/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"token\" : \"8e05524b26d04260a95fb315b8bb9339\"}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:40.809772+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${slot_0}/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"slot\",\"position\":\"${lsn:-4056}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-22496}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 13:02:43.066501+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
        "resend": {
            "names": [
                {
                    "table": "outbox",
                    "schema": "public"
                }
            ],
            "shard": {
                "of": 2,
                "set": "${name}",
                "index": 0,
                "replaces": null,
                "is_pending": false
            },
            "tables": {
                "${outbox_oid}": {
                    "key": {
                        "column": "aggregate_id",
                        "number": 3,
                        "function": "hashtextextended"
                    },
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "order": 7,
                    "filter": "(COALESCE(hashtextextended(\"aggregate_id\", 0), 0) & 2147483647) % 2 = 0",
                    "columns": {
                        "uses": {
                            "id": 1,
                            "payload": 5,
                            "created_at": 6,
                            "event_type": 4,
                            "aggregate_id": 3,
                            "aggregate_type": 2
                        },
                        "names": {
                            "1": [
                                "id"
                            ],
                            "2": [
                                "aggregate_type"
                            ],
                            "3": [
                                "aggregate_id"
                            ],
                            "4": [
                                "event_type",
                                "type"
                            ],
                            "5": [
                                "payload"
                            ],
                            "6": [
                                "created_at"
                            ],
                            "7": [
                                "seq"
                            ],
                            "8": [
                                "xid"
                            ]
                        },
                        "event_columns": {
                            "1": 2950,
                            "2": 25,
                            "3": 25,
                            "4": 25,
                            "5": 3802
                        },
                        "last_original_number": 8
                    },
                    "horizon": {
                        "filter": "(COALESCE(hashtextextended(\"aggregate_id\", 0), 0) & 2147483647) % 2 = 0",
                        "columns": "id:2950/created_at:1184:6",
                        "horizon": {
                            "xid": ${before_seed_xid},
                            "time": "${yesterday}T13:02:40.514315Z"
                        }
                    },
                    "progress": {
                        "horizon": ${before_seed_xid},
                        "snapshot": "${before_seed}"
                    },
                    "xid_column": 8,
                    "fingerprint": "${outbox_oid}/${publication_oid_0}/${publication_xmin_0}/${publication_rel_oid_0}",
                    "caught_up_xid": 0,
                    "filter_columns": {
                        "aggregate_id": 3
                    }
                }
            },
            "patterns": [
            ],
            "prefixes": [
            ],
            "receipts": {
                "horizon": {
                    "xid": ${before_seed_xid},
                    "time": "${yesterday}T13:02:40.514315Z"
                },
                "timeline": 1
            },
            "deletions": {
                "${outbox_oid}": {
                    "period": ${statistics_period},
                    "is_streamed": true
                }
            },
            "deployment": {
                "kind": "configured",
                "sinks": [
                    {
                        "kind": "kafka",
                        "name": "events",
                        "address_digest": "vKgfmufMFHFNSrhr"
                    },
                    {
                        "kind": "http",
                        "name": "hooks",
                        "address_digest": "rAewqu3BOxt5fqBu"
                    }
                ],
                "relay_name": "orders"
            },
            "publication": "${slot_0}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:58.748788+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": "1e3653d02d4f2097d40f20d46150d177",
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${name}/keys/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "[{\"table\":{\"schema\":\"public\",\"table\":\"outbox\"},\"oid\":${outbox_oid},\"database\":\"${system_identifier}/${relay_oid}\",\"slot\":\"${slot_0}\",\"asked_at\":\"${yesterday}T13:02:52.929029Z\",\"to\":null,\"key\":{\"parts\":[\"refund\",\"r-1\"],\"number\":-5276397348720515354},\"destination\":\"/refunds\",\"event\":\"00000000-0000-0000-0000-000000000115\",\"place\":115,\"cause\":\"rejected\"}]",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:53.439803+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${name}/pause/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"revision\":1799586175164,\"pauses\":[{\"sink\":\"hooks\",\"address_digest\":\"611af4e875739f74\",\"other_sinks\":[],\"reason\":\"receiver upgrade\",\"operator\":\"uid 0\",\"since\":\"${yesterday}T13:02:55.164554Z\",\"until\":null}]}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:55.161714+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${slot_1}/owner/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"epoch\":3,\"revision\":1799586175164}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:56.945124+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${slot_0}/owner/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"epoch\":3,\"revision\":1799586175164}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:57.085719+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": "${relay_oid}",
        "slot": "${slot_1}",
        "epoch": 3,
        "format": 1,
        "polled": null,
        "resend": {
            "to": null,
            "lsn": "${lsn:-21632}",
            "keys": 6,
            "only": false,
            "rate": 5,
            "sent": 4,
            "waits": null,
            "cursor": {
                "key": -7956739636212640945,
                "place": 49,
                "table": "\"public\".\"outbox\""
            },
            "events": 60,
            "filter": {
                "ids": [
                ],
                "key": null,
                "since": null,
                "until": null,
                "event_type": null,
                "aggregate_type": "shipment"
            },
            "layout": {
                "key": {
                    "parts": [
                        "shipment",
                        "a-1"
                    ],
                    "number": -7956739636212640945
                },
                "table": {
                    "oid": ${outbox_oid},
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "signature": "CASE num_nonnulls(\"aggregate_id\") WHEN 0 THEN hashtextextended(CASE num_nulls(\"id\") WHEN 0 THEN concat(\"id\") END, 1) ELSE hashtextextended(ROW(\"aggregate_type\", \"aggregate_id\")::text, 0) END, coalesce(\"seq\"::bigint, 0)"
                },
                "cursor": {
                    "key": -7956739636212640945,
                    "place": 49,
                    "table": "\"public\".\"outbox\""
                },
                "routes": [],
                "missing": [
                ],
                "started": [
                    "\"public\".\"outbox\"",
                    -7956739636212640945
                ],
                "database": "${system_identifier}/${relay_oid}",
                "rejected": [
                ],
                "rerouted": null,
                "is_lagging": false,
                "completed_tables": [
                ]
            },
            "refused": [
            ],
            "started": [
                "\"public\".\"outbox\"",
                -7956739636212640945
            ],
            "asked_at": "${yesterday}T13:02:57.225450Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T13:02:40.577306+00:00",
        "held_until": "${yesterday}T13:02:58.398916+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:58.397419+00:00",
        "created_lsn": "${lsn:-160512}",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": "${before_seed}",
        "system_identifier": "${system_identifier}"
    },
    {
        "home": "${relay_oid}",
        "slot": "${slot_0}",
        "epoch": 3,
        "format": 1,
        "polled": null,
        "resend": {
            "to": null,
            "lsn": "${lsn:-21632}",
            "keys": 4,
            "only": false,
            "rate": 5,
            "sent": 4,
            "waits": null,
            "cursor": {
                "key": -7523684078193082142,
                "place": 42,
                "table": "\"public\".\"outbox\""
            },
            "events": 40,
            "filter": {
                "ids": [
                ],
                "key": null,
                "since": null,
                "until": null,
                "event_type": null,
                "aggregate_type": "shipment"
            },
            "layout": {
                "key": {
                    "parts": [
                        "shipment",
                        "a-4"
                    ],
                    "number": -7523684078193082142
                },
                "table": {
                    "oid": ${outbox_oid},
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "signature": "CASE num_nonnulls(\"aggregate_id\") WHEN 0 THEN hashtextextended(CASE num_nulls(\"id\") WHEN 0 THEN concat(\"id\") END, 1) ELSE hashtextextended(ROW(\"aggregate_type\", \"aggregate_id\")::text, 0) END, coalesce(\"seq\"::bigint, 0)"
                },
                "cursor": {
                    "key": -7523684078193082142,
                    "place": 42,
                    "table": "\"public\".\"outbox\""
                },
                "routes": [],
                "missing": [
                ],
                "started": [
                    "\"public\".\"outbox\"",
                    -7523684078193082142
                ],
                "database": "${system_identifier}/${relay_oid}",
                "rejected": [
                ],
                "rerouted": null,
                "is_lagging": false,
                "completed_tables": [
                ]
            },
            "refused": [
            ],
            "started": [
                "\"public\".\"outbox\"",
                -7523684078193082142
            ],
            "asked_at": "${yesterday}T13:02:57.225450Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T13:02:40.478509+00:00",
        "held_until": "${yesterday}T13:02:58.752631+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:58.748788+00:00",
        "created_lsn": "${lsn:-163576}",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": "${before_seed}",
        "system_identifier": "${system_identifier}"
    }
]$rows$);
INSERT INTO pgoutbox.scheduled_outbox OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.scheduled_outbox, $rows$[
    {
        "id": "00000000-0000-0000-0000-000000000201",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 201
        },
        "deliver_at": "${yesterday}T13:02:54.791875+00:00",
        "schedule_id": 1,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:54.795726+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000202",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 202
        },
        "deliver_at": "${yesterday}T13:02:54.791875+00:00",
        "schedule_id": 2,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:54.796295+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000203",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 203
        },
        "deliver_at": "infinity",
        "schedule_id": 3,
        "aggregate_id": "waiting",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:54.796316+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000001",
        "type": "scheduled",
        "error": "23505: duplicate key value violates unique constraint \"outbox_pkey\"",
        "payload": {
            "n": 1
        },
        "deliver_at": "${yesterday}T13:02:54.791875+00:00",
        "schedule_id": 4,
        "aggregate_id": "failed",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:54.796325+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.unaccounted OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.unaccounted, $rows$[]$rows$);

-- Already resent: [3,10,13,20,23,30,33,40,43,50,60]
