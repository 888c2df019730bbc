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
CREATE INDEX outbox_xid_seq_idx ON public.outbox USING btree (xid, seq);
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
        "slot": "${name}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 6127599902831605187,
        "ordinal": 110,
        "attempts": 1,
        "parked_at": "${yesterday}T13:02:30.214586+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "0/2",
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
        "committed_at": "2027-01-08T13:02:18.813714+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000111",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 111}",
            "2027-01-08 13:02:18.813714+00",
            "111",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:20.14252+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:20.14252+00:00"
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
        "slot": "${name}",
        "class": null,
        "reason": null,
        "id_hash": -5119971997523293666,
        "ordinal": 112,
        "attempts": 0,
        "parked_at": "${yesterday}T13:02:30.214586+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "0/2",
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
        "committed_at": "2027-01-08T13:02:18.813714+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000113",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 113}",
            "2027-01-08 13:02:18.813714+00",
            "113",
            "${seed_xid}"
        ],
        "last_tried_at": null,
        "column_lengths": null,
        "first_tried_at": null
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
        "size": 363,
        "slot": "${name}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 7045990321347540052,
        "ordinal": 111,
        "attempts": 1,
        "parked_at": "${yesterday}T13:02:30.214586+00:00",
        "unit_hash": 3567586582936165985,
        "commit_lsn": "0/2",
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
        "committed_at": "2027-01-08T13:02:18.813714+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000112",
            "payment",
            "a-1",
            "seeded",
            "{\"n\": 112}",
            "2027-01-08 13:02:18.813714+00",
            "112",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:20.142634+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:20.142634+00:00"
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
        "slot": "${name}",
        "class": "transient {\"attempts\":1,\"code\":\"HTTP_422\",\"destination\":\"/dead\",\"reason\":\"`http://127.0.0.1:35291` responded with 422 Unprocessable Entity (HTTP_422)\"}",
        "reason": "`http://127.0.0.1:35291` responded with 503 Service Unavailable",
        "id_hash": -9167712744088086134,
        "ordinal": 115,
        "attempts": 12,
        "parked_at": "${yesterday}T13:02:29.713818+00:00",
        "unit_hash": -7352476081146125965,
        "commit_lsn": "0/2",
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
        "committed_at": "2027-01-08T13:02:18.813714+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000116",
            "complaint",
            "r-1",
            "leftover",
            "{\"n\": 116}",
            "2027-01-08 13:02:18.813714+00",
            "116",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T13:02:30.731985+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T13:02:19.562881+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.receipts OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.receipts, $rows$[
    {
        "keys": "\\x54e67fd1913dfcc3a51d",
        "relay": "${name}",
        "number": 1,
        "details": "\\x007a00",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:19.582499+00:00",
        "settled_from": "${yesterday}T13:02:19.440881+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x90537a5b5233cddaa51d",
        "relay": "${name}",
        "number": 2,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:19.585872+00:00",
        "settled_from": "${yesterday}T13:02:19.575406+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x45548504023dd9b0a51d",
        "relay": "${name}",
        "number": 3,
        "details": "\\x00000100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:19.686537+00:00",
        "settled_from": "${yesterday}T13:02:19.68429+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d3a51d3e95db2e876dae31a51d773937731d4f15cda51d6ba607f597bd972ea51db74dc8c7105783efa51ddbc0e0daea64e0eca51d48ea933b836059dea51d773fc5d6e14c7eb7a51dfb28a3ace044d943a51d8055f4d1b2f3936ba51da5a3e96be8ec5746a51dba569f8f9ed9c44ca51d0851aebf6f5c12e6a51d01a85f65523c872aa51d139f5790327e70daa51d070f96f3ecc6cbb0a51db76baed3a7013cd0a51d5f25df0d2ae5ad75a51d5634b6b55b3b682ea51dcd168d54e8df656fa51d5fc7a51033e65b5ca51d399da729a4e19fdda51dae493d4b69d3cad1a51dedd797f82e8b288ba51dc4a033afc781b9d0a51d03eada28dcffc5eaa51d2892dbddee59380aa51d904821f7b3a9a29da51df403259804a9e6f5a51d8767f08947903a5ea51df2204a6e67131be7a51de2067c0fc723a928a51d02ba7c90e0afcb55a51d6d99a1d0d0cf60cba51da975dec7f71cde34a51d7c4dc595b251fefea51dce5b258fd23649f4a51d444eab2f671ab964a51d0ea16d4835f85774a51dad9735c7a2ee761da51d9671d93048591638a51dc3fe27250f84f997a51db9aad04dc9dd170da51d3c2eea98a0331887a51d52d4eb7207be8634a51d7255d449294ed102a51d6f1f49ff86b30101a51d3fee092f3245657ba51df7e3a03de185efdda51d44329e068c943eb8a51d2dd302d791e39186a51d8d8095710d57bdd2a51d880a106d43e941c1a51dc3bf892f022113d1a51d025959a5bb18140ba51dc357c162c2429c06a51d2eea03d5db03e9a3a51d2e5d5aac0f6101b7a51d59e0b79ad8394643a51d5870a6b48ba95e1ca51d9ef8175b479a3d18a51dbbd34b762b8beaf2a51d5b6cdab8698766c8a51d587b17fad3bf17eca51d15a78263cad68be3a51ddd6e7d45d72c6c5ca51dcf501761cb0c51dca51dd35cf008e1be2104a51d9953dc827666987fa51d9e681057485ca4c7a51de21a25d477f937daa51d5988d016d02439f4a51d7f68a1d68dfd7711a51d6ef689ffb4cef78fa51dd749d3cf688cf98aa51d1166ba70d9b92a34a51d80de40a420633a8fa51d03f4c4dd582b917da51d27ae4e6742421a77a51dc6cefbe9915dad5fa51d80d7a483240d9fa3a51de3c2b1fee64b783fa51d7be4a81a288c83fba51d1c8ca0f2e3e7b4d8a51d916c19d2772d1489a51dd2af84d97762d8a9a51d3bdbb3295dd559d1a51d4fc7f30e7e44a717a51de3a51ec19e0cecb4a51dac8c845abe7e5d59a51de378d0d8f1147f50a51df3a17111d520ebe0a51d92b8b3b97526ead3a51d9f997feaee4c73d4a51d84b546dbaca289b6a51d7db5849663bd9cc5a51d39e6e3f1b03e6e38a51d3f4ba380ed45c886a51d3a387e1c0358247ca51d",
        "relay": "${name}",
        "number": 4,
        "details": "\\x0000010100000102000001030000010400000105000001060000010700000108000001090000010a0000010b0000010c0000010d0000010e0000010f000001100000011100000112000001130000011400000115000001160000011700000118000001190000011a0000011b0000011c0000011d0000011e0000011f000001200000012100000122000001230000012400000125000001260000012700000128000001290000012a0000012b0000012c0000012d0000012e0000012f000001300000013100000132000001330000013400000135000001360000013700000138000001390000013a0000013b0000013c0000013d0000013e0000013f000001400000014100000142000001430000014400000145000001460000014700000148000001490000014a0000014b0000014c0000014d0000014e0000014f000001500000015100000152000001530000015400000155000001560000015700000158000001590000015a0000015b0000015c0000015d0000015e0000015f00000160000001610000016200000163",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:19.759856+00:00",
        "settled_from": "${yesterday}T13:02:19.759138+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xc100870130178c12a51dfeed75bab2e9b7e1a51d",
        "relay": "${name}",
        "number": 5,
        "details": "\\x0000020000000300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:19.828687+00:00",
        "settled_from": "${yesterday}T13:02:19.826332+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xda8f9e30a55baedda51d",
        "relay": "${name}",
        "number": 6,
        "details": "\\x00000201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.069865+00:00",
        "settled_from": "${yesterday}T13:02:20.061287+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x78d9dc1fa9e09fcfa51d",
        "relay": "${name}",
        "number": 7,
        "details": "\\x00000301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.104564+00:00",
        "settled_from": "${yesterday}T13:02:20.103021+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xbe0f09f10c9cd001a51d",
        "relay": "${name}",
        "number": 8,
        "details": "\\x00000202",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.148856+00:00",
        "settled_from": "${yesterday}T13:02:20.138042+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xa7ca045ae421c99ea51d",
        "relay": "${name}",
        "number": 9,
        "details": "\\x00000302",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.196195+00:00",
        "settled_from": "${yesterday}T13:02:20.17444+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x550c5aa1f21c713ca51d84cee21f9615a63ca51ddb94878bf627ab90a51df82f62850b81a76ea51d",
        "relay": "${name}",
        "number": 10,
        "details": "\\x00000203000b0303001c0204001c0304",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e6f72646572222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:20.247141+00:00",
        "settled_from": "${yesterday}T13:02:20.194305+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x54e67fd1913dfcc3a51d",
        "relay": "${name}",
        "number": 11,
        "details": "\\x00c55300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473222c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:30.941203+00:00",
        "settled_from": "${yesterday}T13:02:20.246551+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xfb28a3ace044d943a51d",
        "relay": "${name}",
        "number": 12,
        "details": "\\x00000164",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.082296+00:00",
        "settled_from": "${yesterday}T13:02:34.08138+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x5634b6b55b3b682ea51d",
        "relay": "${name}",
        "number": 13,
        "details": "\\x00000165",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.156762+00:00",
        "settled_from": "${yesterday}T13:02:34.113321+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xf403259804a9e6f5a51d",
        "relay": "${name}",
        "number": 14,
        "details": "\\x00000166",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.28803+00:00",
        "settled_from": "${yesterday}T13:02:34.28244+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x0ea16d4835f85774a51d",
        "relay": "${name}",
        "number": 15,
        "details": "\\x00000167",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.378115+00:00",
        "settled_from": "${yesterday}T13:02:34.312347+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xf7e3a03de185efdda51d",
        "relay": "${name}",
        "number": 16,
        "details": "\\x00000168",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.484836+00:00",
        "settled_from": "${yesterday}T13:02:34.483965+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x59e0b79ad8394643a51d",
        "relay": "${name}",
        "number": 17,
        "details": "\\x00000169",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.602391+00:00",
        "settled_from": "${yesterday}T13:02:34.500351+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x9953dc827666987fa51d27ae4e6742421a77a51d",
        "relay": "${name}",
        "number": 18,
        "details": "\\x0000016a000d016b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.736207+00:00",
        "settled_from": "${yesterday}T13:02:34.695735+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\xe3a51ec19e0cecb4a51d",
        "relay": "${name}",
        "number": 19,
        "details": "\\x0000016c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.923493+00:00",
        "settled_from": "${yesterday}T13:02:34.922861+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    },
    {
        "keys": "\\x3a387e1c0358247ca51d",
        "relay": "${name}",
        "number": 20,
        "details": "\\x0000016d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65303138383630622e736869706d656e74222c22636c7573746572223a7b226964223a224379385572787765596b616b436767634a534d687877222c2262726f6b6572735f646967657374223a2238313235666661346161623839663034227d2c22766961223a22726573656e64227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T13:02:34.957754+00:00",
        "settled_from": "${yesterday}T13:02:34.943368+00:00",
        "newest_created": "2027-01-08T13:02:18.813714+00:00",
        "oldest_created": "2027-01-08T13:02:18.813714+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.relay OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.relay, $rows$[
    {
        "home": null,
        "slot": "${name}/owner/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"epoch\":3,\"revision\":1799586152467}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:33.527176+00:00",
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
        "slot": "${name}/token/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"token\" : \"c7c9a4180bcc459a8bc3e0360e3c30d4\"}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:18.13456+00:00",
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
        "updated_at": "${yesterday}T13:02:19.770434+00:00",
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
        "polled": "[{\"table\":{\"schema\":\"public\",\"table\":\"outbox\"},\"oid\":${outbox_oid},\"database\":\"${system_identifier}/${relay_oid}\",\"slot\":\"${name}\",\"asked_at\":\"${yesterday}T13:02:30.570130Z\",\"to\":null,\"key\":{\"parts\":[\"refund\",\"r-1\"],\"number\":-5276397348720515354},\"destination\":\"/refunds\",\"event\":\"00000000-0000-0000-0000-000000000115\",\"place\":115,\"cause\":\"rejected\"}]",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:30.942867+00:00",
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
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"tables\",\"position\":\"0/2\",\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${before_seed_xid}},\"at\":\"${yesterday} 13:02:34.022429+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"FFFFFFFF/FFFFFFFF\",\"replaced_at\":null}",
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
                            "time": "${yesterday}T13:02:17.960975Z"
                        }
                    },
                    "progress": {
                        "horizon": ${before_seed_xid},
                        "snapshot": "${before_seed}"
                    },
                    "xid_column": 8,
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
                    "time": "${yesterday}T13:02:17.960975Z"
                },
                "timeline": null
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
                        "address_digest": "PadQ0prsQvBbfhWw"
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
        "updated_at": "${yesterday}T13:02:34.968384+00:00",
        "created_lsn": "0/0",
        "probe_epoch": null,
        "published_at": null,
        "published_of": "27f90c85c91d915cd44485ef0f45385b",
        "published_to": null,
        "published_from": null,
        "system_identifier": ""
    },
    {
        "home": null,
        "slot": "${name}/pause/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"revision\":1799586152467,\"pauses\":[{\"sink\":\"hooks\",\"address_digest\":\"1e4ebabb33ca2d5e\",\"other_sinks\":[],\"reason\":\"receiver upgrade\",\"operator\":\"uid 0\",\"since\":\"${yesterday}T13:02:32.467168Z\",\"until\":null}]}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:32.46202+00:00",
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
        "epoch": 3,
        "format": 1,
        "polled": null,
        "resend": {
            "to": null,
            "lsn": "${lsn:-14664}",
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
            "asked_at": "${yesterday}T13:02:33.769438Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T13:02:17.895318+00:00",
        "held_until": "${yesterday}T13:02:34.970084+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T13:02:34.968384+00:00",
        "created_lsn": "0/0",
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
        "deliver_at": "${yesterday}T13:02:32.033058+00:00",
        "schedule_id": 1,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.033829+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000202",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 202
        },
        "deliver_at": "${yesterday}T13:02:32.033058+00:00",
        "schedule_id": 2,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.037544+00:00"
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
        "schedule_created_at": "${yesterday}T13:02:32.037566+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000001",
        "type": "scheduled",
        "error": "23505: duplicate key value violates unique constraint \"outbox_pkey\"",
        "payload": {
            "n": 1
        },
        "deliver_at": "${yesterday}T13:02:32.033058+00:00",
        "schedule_id": 4,
        "aggregate_id": "failed",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T13:02:32.037576+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.unaccounted OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.unaccounted, $rows$[]$rows$);

-- Already resent: [10,20,30,40,50,60,70,80,90,100]
