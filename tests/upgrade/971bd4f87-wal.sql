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
CREATE PUBLICATION ${name} WITH (publish = 'insert', publish_via_partition_root = true);
COMMENT ON PUBLICATION ${name} IS 'pgoutbox: created by `pgoutbox init`';
ALTER PUBLICATION ${name} ADD TABLE ONLY public.outbox;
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
        "size": 362,
        "slot": "${name}",
        "class": null,
        "reason": null,
        "id_hash": -5119971997523293666,
        "ordinal": 112,
        "attempts": 0,
        "parked_at": "${yesterday}T13:02:30.781587+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-98968}",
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
        "committed_at": "${yesterday}T13:02:20.109094+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000113",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 113}",
            "2027-01-08 13:02:20.09892+00",
            "113",
            "${seed_xid}"
        ],
        "last_tried_at": null,
        "column_lengths": null,
        "first_tried_at": null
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
        "size": 362,
        "slot": "${name}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 6127599902831605187,
        "ordinal": 110,
        "attempts": 2,
        "parked_at": "${yesterday}T13:02:30.781587+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-98968}",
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
        "committed_at": "${yesterday}T13:02:20.109094+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000111",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 111}",
            "2027-01-08 13:02:20.09892+00",
            "111",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:31.794839+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:20.63415+00:00"
    },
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
        "size": 362,
        "slot": "${name}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 7045990321347540052,
        "ordinal": 111,
        "attempts": 2,
        "parked_at": "${yesterday}T13:02:30.781587+00:00",
        "unit_hash": 3567586582936165985,
        "commit_lsn": "${lsn:-98968}",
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
        "committed_at": "${yesterday}T13:02:20.109094+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000112",
            "payment",
            "a-1",
            "seeded",
            "{\"n\": 112}",
            "2027-01-08 13:02:20.09892+00",
            "112",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:31.794898+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:20.634383+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000116",
        "fix": "check the receiver's log; the relay keeps retrying",
        "key": null,
        "xid": ${seed_xid},
        "code": "HTTP_503",
        "fate": "parked",
        "sink": "hooks",
        "size": 356,
        "slot": "${name}",
        "class": "transient {\"attempts\":1,\"code\":\"HTTP_422\",\"destination\":\"/dead\",\"reason\":\"`http://127.0.0.1:45483` responded with 422 Unprocessable Entity (HTTP_422)\"}",
        "reason": "`http://127.0.0.1:45483` responded with 503 Service Unavailable",
        "id_hash": -9167712744088086134,
        "ordinal": 115,
        "attempts": 13,
        "parked_at": "${yesterday}T13:02:30.532954+00:00",
        "unit_hash": -8349808270830513612,
        "commit_lsn": "${lsn:-98968}",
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
        "committed_at": "${yesterday}T13:02:20.109094+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000116",
            "complaint",
            "r-1",
            "leftover",
            "{\"n\": 116}",
            "2027-01-08 13:02:20.09892+00",
            "116",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:34.015402+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:20.290379+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.receipts OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.receipts, $rows$[
    {
        "keys": "\\x54e67fd1913dfcc3a2b2",
        "relay": "${name}",
        "number": 1,
        "details": "\\x00960200",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.309876+00:00",
        "settled_from": "${yesterday}T13:02:20.012379+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x90537a5b5233cddaa2b2",
        "relay": "${name}",
        "number": 2,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.314258+00:00",
        "settled_from": "${yesterday}T13:02:20.313622+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x45548504023dd9b0a2b2",
        "relay": "${name}",
        "number": 3,
        "details": "\\x00000100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.347089+00:00",
        "settled_from": "${yesterday}T13:02:20.340695+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d3a2b23e95db2e876dae31a2b2773937731d4f15cda2b26ba607f597bd972ea2b2b74dc8c7105783efa2b2dbc0e0daea64e0eca2b248ea933b836059dea2b2773fc5d6e14c7eb7a2b2fb28a3ace044d943a2b28055f4d1b2f3936ba2b2a5a3e96be8ec5746a2b2ba569f8f9ed9c44ca2b20851aebf6f5c12e6a2b201a85f65523c872aa2b2139f5790327e70daa2b2070f96f3ecc6cbb0a2b2b76baed3a7013cd0a2b25f25df0d2ae5ad75a2b25634b6b55b3b682ea2b2cd168d54e8df656fa2b25fc7a51033e65b5ca2b2399da729a4e19fdda2b2ae493d4b69d3cad1a2b2edd797f82e8b288ba2b2c4a033afc781b9d0a2b203eada28dcffc5eaa2b22892dbddee59380aa2b2904821f7b3a9a29da2b2f403259804a9e6f5a2b28767f08947903a5ea2b2f2204a6e67131be7a2b2e2067c0fc723a928a2b202ba7c90e0afcb55a2b26d99a1d0d0cf60cba2b2a975dec7f71cde34a2b27c4dc595b251fefea2b2ce5b258fd23649f4a2b2444eab2f671ab964a2b20ea16d4835f85774a2b2ad9735c7a2ee761da2b29671d93048591638a2b2c3fe27250f84f997a2b2b9aad04dc9dd170da2b23c2eea98a0331887a2b252d4eb7207be8634a2b27255d449294ed102a2b26f1f49ff86b30101a2b23fee092f3245657ba2b2f7e3a03de185efdda2b244329e068c943eb8a2b22dd302d791e39186a2b28d8095710d57bdd2a2b2880a106d43e941c1a2b2c3bf892f022113d1a2b2025959a5bb18140ba2b2c357c162c2429c06a2b22eea03d5db03e9a3a2b22e5d5aac0f6101b7a2b259e0b79ad8394643a2b25870a6b48ba95e1ca2b29ef8175b479a3d18a2b2bbd34b762b8beaf2a2b25b6cdab8698766c8a2b2587b17fad3bf17eca2b215a78263cad68be3a2b2dd6e7d45d72c6c5ca2b2cf501761cb0c51dca2b2d35cf008e1be2104a2b29953dc827666987fa2b29e681057485ca4c7a2b2e21a25d477f937daa2b25988d016d02439f4a2b27f68a1d68dfd7711a2b26ef689ffb4cef78fa2b2d749d3cf688cf98aa2b21166ba70d9b92a34a2b280de40a420633a8fa2b203f4c4dd582b917da2b227ae4e6742421a77a2b2c6cefbe9915dad5fa2b280d7a483240d9fa3a2b2e3c2b1fee64b783fa2b27be4a81a288c83fba2b21c8ca0f2e3e7b4d8a2b2916c19d2772d1489a2b2d2af84d97762d8a9a2b23bdbb3295dd559d1a2b24fc7f30e7e44a717a2b2e3a51ec19e0cecb4a2b2ac8c845abe7e5d59a2b2e378d0d8f1147f50a2b2f3a17111d520ebe0a2b292b8b3b97526ead3a2b29f997feaee4c73d4a2b284b546dbaca289b6a2b27db5849663bd9cc5a2b239e6e3f1b03e6e38a2b23f4ba380ed45c886a2b23a387e1c0358247ca2b2",
        "relay": "${name}",
        "number": 4,
        "details": "\\x0000010100000102000001030000010400000105000001060000010700000108000001090000010a0000010b0000010c0000010d0000010e0000010f000001100000011100000112000001130000011400000115000001160000011700000118000001190000011a0000011b0000011c0000011d0000011e0000011f000001200000012100000122000001230000012400000125000001260000012700000128000001290000012a0000012b0000012c0000012d0000012e0000012f000001300000013100000132000001330000013400000135000001360000013700000138000001390000013a0000013b0000013c0000013d0000013e0000013f000001400000014100000142000001430000014400000145000001460000014700000148000001490000014a0000014b0000014c0000014d0000014e0000014f000001500000015100000152000001530000015400000155000001560000015700000158000001590000015a0000015b0000015c0000015d0000015e0000015f00000160000001610000016200000163",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.366952+00:00",
        "settled_from": "${yesterday}T13:02:20.364325+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xc100870130178c12a2b2feed75bab2e9b7e1a2b2",
        "relay": "${name}",
        "number": 5,
        "details": "\\x0000020000000300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.403326+00:00",
        "settled_from": "${yesterday}T13:02:20.402399+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xda8f9e30a55baedda2b2",
        "relay": "${name}",
        "number": 6,
        "details": "\\x00000201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.622395+00:00",
        "settled_from": "${yesterday}T13:02:20.621574+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x78d9dc1fa9e09fcfa2b2be0f09f10c9cd001a2b2550c5aa1f21c713ca2b2",
        "relay": "${name}",
        "number": 7,
        "details": "\\x000003010006020200120203",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.663868+00:00",
        "settled_from": "${yesterday}T13:02:20.632714+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xdb94878bf627ab90a2b2a7ca045ae421c99ea2b2",
        "relay": "${name}",
        "number": 8,
        "details": "\\x0000020400150302",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.706629+00:00",
        "settled_from": "${yesterday}T13:02:20.673452+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x84cee21f9615a63ca2b2f82f62850b81a76ea2b2",
        "relay": "${name}",
        "number": 9,
        "details": "\\x0000030300050304",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.75537+00:00",
        "settled_from": "${yesterday}T13:02:20.711153+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x54e67fd1913dfcc3a2b2",
        "relay": "${name}",
        "number": 10,
        "details": "\\x00f10100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473222c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:31.975163+00:00",
        "settled_from": "${yesterday}T13:02:31.727408+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xfb28a3ace044d943a2b2",
        "relay": "${name}",
        "number": 11,
        "details": "\\x00000164",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.113597+00:00",
        "settled_from": "${yesterday}T13:02:36.112646+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x5634b6b55b3b682ea2b2",
        "relay": "${name}",
        "number": 12,
        "details": "\\x00000165",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.138697+00:00",
        "settled_from": "${yesterday}T13:02:36.132197+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xf403259804a9e6f5a2b2",
        "relay": "${name}",
        "number": 13,
        "details": "\\x00000166",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.324377+00:00",
        "settled_from": "${yesterday}T13:02:36.323046+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x0ea16d4835f85774a2b2",
        "relay": "${name}",
        "number": 14,
        "details": "\\x00000167",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.354491+00:00",
        "settled_from": "${yesterday}T13:02:36.339805+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xf7e3a03de185efdda2b2",
        "relay": "${name}",
        "number": 15,
        "details": "\\x00000168",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.567946+00:00",
        "settled_from": "${yesterday}T13:02:36.567228+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x59e0b79ad8394643a2b2",
        "relay": "${name}",
        "number": 16,
        "details": "\\x00000169",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.606458+00:00",
        "settled_from": "${yesterday}T13:02:36.59721+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x9953dc827666987fa2b2",
        "relay": "${name}",
        "number": 17,
        "details": "\\x0000016a",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.761417+00:00",
        "settled_from": "${yesterday}T13:02:36.760792+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x27ae4e6742421a77a2b2",
        "relay": "${name}",
        "number": 18,
        "details": "\\x0000016b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.812006+00:00",
        "settled_from": "${yesterday}T13:02:36.773182+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\xe3a51ec19e0cecb4a2b2",
        "relay": "${name}",
        "number": 19,
        "details": "\\x0000016c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.968959+00:00",
        "settled_from": "${yesterday}T13:02:36.968297+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
    },
    {
        "keys": "\\x3a387e1c0358247ca2b2",
        "relay": "${name}",
        "number": 20,
        "details": "\\x0000016d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e64636665626662622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:36.986588+00:00",
        "settled_from": "${yesterday}T13:02:36.983863+00:00",
        "newest_created": "2027-01-08T13:02:20.09892+00:00",
        "oldest_created": "2027-01-08T13:02:20.09892+00:00"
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
        "updated_at": "${yesterday}T13:02:20.178495+00:00",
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
        "slot": "${name}/owner/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"epoch\":4,\"revision\":1799586153278}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:35.44608+00:00",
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
        "slot": "${name}/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"version\":2,\"epoch\":4,\"source\":\"slot\",\"position\":\"${lsn:-3344}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-11304}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 13:02:21.23094+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
        "resend": {
            "names": [
                {
                    "table": "outbox",
                    "schema": "public"
                }
            ],
            "tables": {
                "${outbox_oid}": {
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "order": 7,
                    "columns": {
                        "uses": {
                            "id": 1,
                            "payload": 5,
                            "order_id": 3,
                            "created_at": 6,
                            "event_type": 4,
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
                                "order_id",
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
                        "former_uses": {
                            "aggregate_id": 3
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
                        "filter": null,
                        "columns": "id:2950/created_at:1184:6",
                        "horizon": {
                            "xid": ${before_seed_xid},
                            "time": "${yesterday}T13:02:19.028217Z"
                        }
                    },
                    "progress": {
                        "horizon": ${before_seed_xid},
                        "snapshot": "${before_seed}"
                    },
                    "xid_column": 8,
                    "fingerprint": "${outbox_oid}/${publication_oid}/${publication_xmin}/${publication_rel_oid}",
                    "caught_up_xid": 0
                }
            },
            "patterns": [
            ],
            "prefixes": [
            ],
            "receipts": {
                "horizon": {
                    "xid": ${before_seed_xid},
                    "time": "${yesterday}T13:02:19.028217Z"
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
                        "address_digest": "K2bYX6aixvSpYepH"
                    }
                ],
                "relay_name": "orders"
            },
            "publication": "${name}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:37.056449+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": "43c30905c4a0bf00b711ad238e13b04d",
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${name}/token/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"token\" : \"dc5b8cd02a2e4e63a0a212f42b92a861\"}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:19.191589+00:00",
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
        "slot": "${name}/keys/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "[{\"table\":{\"schema\":\"public\",\"table\":\"outbox\"},\"oid\":${outbox_oid},\"database\":\"${system_identifier}/${relay_oid}\",\"slot\":\"${name}\",\"asked_at\":\"${yesterday}T13:02:31.278163Z\",\"to\":null,\"key\":{\"parts\":[\"refund\",\"r-1\"],\"number\":-5276397348720515354},\"destination\":\"/refunds\",\"event\":\"00000000-0000-0000-0000-000000000115\",\"place\":115,\"cause\":\"rejected\"}]",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:31.979464+00:00",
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
        "slot": "${name}",
        "epoch": 4,
        "format": 1,
        "polled": null,
        "resend": {
            "to": null,
            "lsn": "${lsn:-16544}",
            "keys": 10,
            "only": false,
            "rate": 10,
            "sent": 8,
            "waits": null,
            "cursor": {
                "key": -7956739636212640945,
                "place": 89,
                "table": "\"public\".\"outbox\""
            },
            "events": 100,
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
                    "place": 89,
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
            "asked_at": "${yesterday}T13:02:35.652953Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T13:02:19.006018+00:00",
        "held_until": "${yesterday}T13:02:37.057694+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:37.056449+00:00",
        "created_lsn": "${lsn:-149680}",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": "${before_seed}",
        "system_identifier": "${system_identifier}"
    },
    {
        "home": null,
        "slot": "${name}/pause/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"revision\":1799586153278,\"pauses\":[{\"sink\":\"hooks\",\"address_digest\":\"92afe75e6b414194\",\"other_sinks\":[],\"reason\":\"receiver upgrade\",\"operator\":\"uid 0\",\"since\":\"${yesterday}T13:02:33.278165Z\",\"until\":null}]}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:33.276481+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": null,
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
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
        "deliver_at": "${yesterday}T13:02:32.980142+00:00",
        "schedule_id": 1,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.982393+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000202",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 202
        },
        "deliver_at": "${yesterday}T13:02:32.980142+00:00",
        "schedule_id": 2,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.983076+00:00"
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
        "schedule_created_at": "${yesterday}T13:02:32.983097+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000001",
        "type": "scheduled",
        "error": "23505: duplicate key value violates unique constraint \"outbox_pkey\"",
        "payload": {
            "n": 1
        },
        "deliver_at": "${yesterday}T13:02:32.980142+00:00",
        "schedule_id": 4,
        "aggregate_id": "failed",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.983106+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.unaccounted OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.unaccounted, $rows$[]$rows$);

-- Already resent: [10,20,30,40,50,60,70,80,90,100]
