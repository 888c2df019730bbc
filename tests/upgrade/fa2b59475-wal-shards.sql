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
        "parked_at": "${yesterday}T16:43:31.221033+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-218440}",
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
        "committed_at": "${yesterday}T16:43:20.280795+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000111",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 111}",
            "2027-01-03 16:43:20.268323+00",
            "111",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:21.006538+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:43:21.006538+00:00"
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
        "parked_at": "${yesterday}T16:43:31.221033+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-218440}",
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
        "committed_at": "${yesterday}T16:43:20.280795+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000113",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 113}",
            "2027-01-03 16:43:20.268323+00",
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
        "slot": "${slot_1}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 7045990321347540052,
        "ordinal": 65,
        "attempts": 1,
        "parked_at": "${yesterday}T16:43:31.255245+00:00",
        "unit_hash": 3567586582936165985,
        "commit_lsn": "${lsn:-218440}",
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
        "committed_at": "${yesterday}T16:43:20.280795+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000112",
            "payment",
            "a-1",
            "seeded",
            "{\"n\": 112}",
            "2027-01-03 16:43:20.268323+00",
            "112",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:21.022223+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:43:21.022223+00:00"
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
        "class": "transient {\"attempts\":1,\"code\":\"HTTP_422\",\"destination\":\"/dead\",\"reason\":\"`http://127.0.0.1:41613` responded with 422 Unprocessable Entity (HTTP_422)\"}",
        "reason": "`http://127.0.0.1:41613` responded with 503 Service Unavailable",
        "id_hash": -9167712744088086134,
        "ordinal": 49,
        "attempts": 13,
        "parked_at": "${yesterday}T16:43:30.472378+00:00",
        "unit_hash": 1823555899739539941,
        "commit_lsn": "${lsn:-218440}",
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
        "committed_at": "${yesterday}T16:43:20.280795+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000116",
            "complaint",
            "r-1",
            "leftover",
            "{\"n\": 116}",
            "2027-01-03 16:43:20.268323+00",
            "116",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:37.087209+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:43:20.454373+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.receipts OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.receipts, $rows$[
    {
        "keys": "\\x54e67fd1913dfcc350fc",
        "relay": "${name}",
        "number": 1,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.568942+00:00",
        "settled_from": "${yesterday}T16:43:20.454373+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x773937731d4f15cd50fc",
        "relay": "${name}",
        "number": 2,
        "details": "\\x00000100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.605162+00:00",
        "settled_from": "${yesterday}T16:43:20.594132+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x90537a5b5233cdda50fc",
        "relay": "${name}",
        "number": 3,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.63149+00:00",
        "settled_from": "${yesterday}T16:43:20.581101+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xb74dc8c7105783ef50fcdbc0e0daea64e0ec50fc48ea933b836059de50fc773fc5d6e14c7eb750fcfb28a3ace044d94350fc0851aebf6f5c12e650fc139f5790327e70da50fc070f96f3ecc6cbb050fcb76baed3a7013cd050fc5f25df0d2ae5ad7550fc5634b6b55b3b682e50fcae493d4b69d3cad150fcc4a033afc781b9d050fc03eada28dcffc5ea50fc2892dbddee59380a50fc904821f7b3a9a29d50fcf403259804a9e6f550fc02ba7c90e0afcb5550fca975dec7f71cde3450fc7c4dc595b251fefe50fcce5b258fd23649f450fc444eab2f671ab96450fc0ea16d4835f8577450fcb9aad04dc9dd170d50fc52d4eb7207be863450fc7255d449294ed10250fc6f1f49ff86b3010150fc3fee092f3245657b50fcf7e3a03de185efdd50fc880a106d43e941c150fc025959a5bb18140b50fcc357c162c2429c0650fc2eea03d5db03e9a350fc2e5d5aac0f6101b750fc59e0b79ad839464350fc5b6cdab8698766c850fc15a78263cad68be350fcdd6e7d45d72c6c5c50fccf501761cb0c51dc50fcd35cf008e1be210450fc9953dc827666987f50fc7f68a1d68dfd771150fcd749d3cf688cf98a50fc1166ba70d9b92a3450fc80de40a420633a8f50fc03f4c4dd582b917d50fc27ae4e6742421a7750fc7be4a81a288c83fb50fc916c19d2772d148950fcd2af84d97762d8a950fc3bdbb3295dd559d150fc4fc7f30e7e44a71750fce3a51ec19e0cecb450fc92b8b3b97526ead350fc84b546dbaca289b650fc7db5849663bd9cc550fc39e6e3f1b03e6e3850fc3f4ba380ed45c88650fc3a387e1c0358247c50fc",
        "relay": "${name}",
        "number": 4,
        "details": "\\x00000102000001030000010400000105000001060000010700000108000001090000010a0000010b0000010c0000010d0000010e0000010f000001100000011100000112000001130000011400000115000001160000011700000118000001190000011a0000011b0000011c0000011d0000011e0000011f000001200000012100000122000001230000012400000125000001260000012700000128000001290000012a0000012b0000012c0000012d0000012e0000012f000001300000013100000132000001330000013400000135000001360000013700000138000001390000013a0000013b0000013c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.704452+00:00",
        "settled_from": "${yesterday}T16:43:20.689413+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x45548504023dd9b050fcfeed75bab2e9b7e150fc",
        "relay": "${name}",
        "number": 5,
        "details": "\\x0000010101000300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d2c7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.72285+00:00",
        "settled_from": "${yesterday}T16:43:20.681854+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xc100870130178c1250fc",
        "relay": "${name}",
        "number": 6,
        "details": "\\x00000200",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.733051+00:00",
        "settled_from": "${yesterday}T16:43:20.728717+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d350fc78d9dc1fa9e09fcf50fc",
        "relay": "${name}",
        "number": 7,
        "details": "\\x0000013d01000301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d2c7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:20.973806+00:00",
        "settled_from": "${yesterday}T16:43:20.948708+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xda8f9e30a55baedd50fc",
        "relay": "${name}",
        "number": 8,
        "details": "\\x00000201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.012819+00:00",
        "settled_from": "${yesterday}T16:43:20.992748+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x3e95db2e876dae3150fca7ca045ae421c99e50fc6ba607f597bd972e50fc84cee21f9615a63c50fc8055f4d1b2f3936b50fcf82f62850b81a76e50fc",
        "relay": "${name}",
        "number": 9,
        "details": "\\x0000013e014c0302004c013f014c0303004c0140014c0304",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d2c7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.098317+00:00",
        "settled_from": "${yesterday}T16:43:21.006538+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xbe0f09f10c9cd00150fc550c5aa1f21c713c50fcdb94878bf627ab9050fc",
        "relay": "${name}",
        "number": 10,
        "details": "\\x000002020000020300000204",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.142236+00:00",
        "settled_from": "${yesterday}T16:43:21.115675+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xa5a3e96be8ec574650fcba569f8f9ed9c44c50fc01a85f65523c872a50fccd168d54e8df656f50fc5fc7a51033e65b5c50fc399da729a4e19fdd50fcedd797f82e8b288b50fc",
        "relay": "${name}",
        "number": 11,
        "details": "\\x00000141000001420000014300000144000001450000014600000147",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.152277+00:00",
        "settled_from": "${yesterday}T16:43:21.150699+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x8767f08947903a5e50fcf2204a6e67131be750fce2067c0fc723a92850fc6d99a1d0d0cf60cb50fc",
        "relay": "${name}",
        "number": 12,
        "details": "\\x00000148000001490000014a0000014b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.221299+00:00",
        "settled_from": "${yesterday}T16:43:21.188577+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xad9735c7a2ee761d50fc9671d9304859163850fcc3fe27250f84f99750fc3c2eea98a033188750fc44329e068c943eb850fc",
        "relay": "${name}",
        "number": 13,
        "details": "\\x0000014c0000014d000e014e000e014f00150150",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.24332+00:00",
        "settled_from": "${yesterday}T16:43:21.214222+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x2dd302d791e3918650fc8d8095710d57bdd250fcc3bf892f022113d150fc5870a6b48ba95e1c50fc9ef8175b479a3d1850fcbbd34b762b8beaf250fc587b17fad3bf17ec50fc",
        "relay": "${name}",
        "number": 14,
        "details": "\\x00000151000001520000015300000154000c0155001b0156001b0157",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.306101+00:00",
        "settled_from": "${yesterday}T16:43:21.252589+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x9e681057485ca4c750fce21a25d477f937da50fc5988d016d02439f450fc6ef689ffb4cef78f50fcc6cefbe9915dad5f50fc80d7a483240d9fa350fce3c2b1fee64b783f50fc1c8ca0f2e3e7b4d850fcac8c845abe7e5d5950fce378d0d8f1147f5050fcf3a17111d520ebe050fc9f997feaee4c73d450fc",
        "relay": "${name}",
        "number": 15,
        "details": "\\x00000158000001590000015a0000015b0000015c0000015d0008015e0008015f00100160001001610016016200260163",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:21.349197+00:00",
        "settled_from": "${yesterday}T16:43:21.301231+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x54e67fd1913dfcc350fc",
        "relay": "${name}",
        "number": 16,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:32.409097+00:00",
        "settled_from": "${yesterday}T16:43:32.399104+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xfb28a3ace044d94350fc",
        "relay": "${name}",
        "number": 17,
        "details": "\\x00000164",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:40.84608+00:00",
        "settled_from": "${yesterday}T16:43:40.830321+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x3e95db2e876dae3150fc",
        "relay": "${name}",
        "number": 18,
        "details": "\\x00000165",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.08626+00:00",
        "settled_from": "${yesterday}T16:43:41.074291+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x5634b6b55b3b682e50fc",
        "relay": "${name}",
        "number": 19,
        "details": "\\x00000166",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.178201+00:00",
        "settled_from": "${yesterday}T16:43:41.093995+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xf403259804a9e6f550fc",
        "relay": "${name}",
        "number": 20,
        "details": "\\x00000167",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.393219+00:00",
        "settled_from": "${yesterday}T16:43:41.384496+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xba569f8f9ed9c44c50fc",
        "relay": "${name}",
        "number": 21,
        "details": "\\x00000168",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.453927+00:00",
        "settled_from": "${yesterday}T16:43:41.451724+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x0ea16d4835f8577450fc",
        "relay": "${name}",
        "number": 22,
        "details": "\\x00000169",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.522+00:00",
        "settled_from": "${yesterday}T16:43:41.511829+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xf7e3a03de185efdd50fc",
        "relay": "${name}",
        "number": 24,
        "details": "\\x0000016b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.722239+00:00",
        "settled_from": "${yesterday}T16:43:41.718251+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x59e0b79ad839464350fc",
        "relay": "${name}",
        "number": 26,
        "details": "\\x0000016d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.914399+00:00",
        "settled_from": "${yesterday}T16:43:41.911538+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x9953dc827666987f50fc",
        "relay": "${name}",
        "number": 28,
        "details": "\\x0000016f",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.116098+00:00",
        "settled_from": "${yesterday}T16:43:42.113574+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x27ae4e6742421a7750fc",
        "relay": "${name}",
        "number": 30,
        "details": "\\x00000171",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.348942+00:00",
        "settled_from": "${yesterday}T16:43:42.345262+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xe3a51ec19e0cecb450fc",
        "relay": "${name}",
        "number": 32,
        "details": "\\x00000173",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.565802+00:00",
        "settled_from": "${yesterday}T16:43:42.559467+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x3a387e1c0358247c50fc",
        "relay": "${name}",
        "number": 34,
        "details": "\\x00000175",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.859704+00:00",
        "settled_from": "${yesterday}T16:43:42.855679+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xb74dc8c7105783ef50fc",
        "relay": "${name}",
        "number": 36,
        "details": "\\x00000177",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.035451+00:00",
        "settled_from": "${yesterday}T16:43:43.03199+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x139f5790327e70da50fc",
        "relay": "${name}",
        "number": 38,
        "details": "\\x00000179",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.247627+00:00",
        "settled_from": "${yesterday}T16:43:43.244041+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xc4a033afc781b9d050fc",
        "relay": "${name}",
        "number": 40,
        "details": "\\x0000017b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.637053+00:00",
        "settled_from": "${yesterday}T16:43:43.583038+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xa975dec7f71cde3450fc",
        "relay": "${name}",
        "number": 42,
        "details": "\\x0000017c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.758675+00:00",
        "settled_from": "${yesterday}T16:43:43.742729+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x52d4eb7207be863450fc",
        "relay": "${name}",
        "number": 43,
        "details": "\\x0000017f",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.989033+00:00",
        "settled_from": "${yesterday}T16:43:43.97912+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x025959a5bb18140b50fc",
        "relay": "${name}",
        "number": 45,
        "details": "\\x0000018001",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.169625+00:00",
        "settled_from": "${yesterday}T16:43:44.143165+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x15a78263cad68be350fc",
        "relay": "${name}",
        "number": 47,
        "details": "\\x0000018201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.392463+00:00",
        "settled_from": "${yesterday}T16:43:44.378767+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xd749d3cf688cf98a50fc",
        "relay": "${name}",
        "number": 49,
        "details": "\\x0000018501",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.647615+00:00",
        "settled_from": "${yesterday}T16:43:44.617968+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x916c19d2772d148950fc",
        "relay": "${name}",
        "number": 51,
        "details": "\\x0000018701",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.88661+00:00",
        "settled_from": "${yesterday}T16:43:44.837662+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x84b546dbaca289b650fc",
        "relay": "${name}",
        "number": 53,
        "details": "\\x0000018801",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.137983+00:00",
        "settled_from": "${yesterday}T16:43:45.053395+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x773937731d4f15cd50fc",
        "relay": "${name}",
        "number": 55,
        "details": "\\x0000018b01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.390628+00:00",
        "settled_from": "${yesterday}T16:43:45.304929+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x0851aebf6f5c12e650fc",
        "relay": "${name}",
        "number": 57,
        "details": "\\x0000018d01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.644812+00:00",
        "settled_from": "${yesterday}T16:43:45.509921+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xae493d4b69d3cad150fc",
        "relay": "${name}",
        "number": 59,
        "details": "\\x0000018f01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.938263+00:00",
        "settled_from": "${yesterday}T16:43:45.734871+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x02ba7c90e0afcb5550fc",
        "relay": "${name}",
        "number": 61,
        "details": "\\x0000019001",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.177688+00:00",
        "settled_from": "${yesterday}T16:43:45.985204+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xb9aad04dc9dd170d50fc",
        "relay": "${name}",
        "number": 63,
        "details": "\\x0000019201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.438019+00:00",
        "settled_from": "${yesterday}T16:43:46.216818+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x880a106d43e941c150fc",
        "relay": "${name}",
        "number": 65,
        "details": "\\x0000019501",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.68404+00:00",
        "settled_from": "${yesterday}T16:43:46.460384+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x5b6cdab8698766c850fc7f68a1d68dfd771150fc",
        "relay": "${name}",
        "number": 66,
        "details": "\\x000001960100e801019701",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.944328+00:00",
        "settled_from": "${yesterday}T16:43:46.688215+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x399da729a4e19fdd50fc",
        "relay": "${name}",
        "number": 23,
        "details": "\\x0000016a",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.64588+00:00",
        "settled_from": "${yesterday}T16:43:41.637608+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xe2067c0fc723a92850fc",
        "relay": "${name}",
        "number": 25,
        "details": "\\x0000016c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:41.844655+00:00",
        "settled_from": "${yesterday}T16:43:41.841421+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xc3fe27250f84f99750fc",
        "relay": "${name}",
        "number": 27,
        "details": "\\x0000016e",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.051242+00:00",
        "settled_from": "${yesterday}T16:43:42.048632+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x8d8095710d57bdd250fc",
        "relay": "${name}",
        "number": 29,
        "details": "\\x00000170",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.291257+00:00",
        "settled_from": "${yesterday}T16:43:42.283692+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xbbd34b762b8beaf250fc",
        "relay": "${name}",
        "number": 31,
        "details": "\\x00000172",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.510311+00:00",
        "settled_from": "${yesterday}T16:43:42.497192+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x5988d016d02439f450fc",
        "relay": "${name}",
        "number": 33,
        "details": "\\x00000174",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.748769+00:00",
        "settled_from": "${yesterday}T16:43:42.743169+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xe3c2b1fee64b783f50fc",
        "relay": "${name}",
        "number": 35,
        "details": "\\x00000176",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:42.950351+00:00",
        "settled_from": "${yesterday}T16:43:42.947488+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xf3a17111d520ebe050fc",
        "relay": "${name}",
        "number": 37,
        "details": "\\x00000178",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.13979+00:00",
        "settled_from": "${yesterday}T16:43:43.135807+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x6ba607f597bd972e50fc",
        "relay": "${name}",
        "number": 39,
        "details": "\\x0000017a",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.364115+00:00",
        "settled_from": "${yesterday}T16:43:43.356749+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x01a85f65523c872a50fc",
        "relay": "${name}",
        "number": 41,
        "details": "\\x0000017d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:43.747839+00:00",
        "settled_from": "${yesterday}T16:43:43.731651+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xedd797f82e8b288b50fc",
        "relay": "${name}",
        "number": 44,
        "details": "\\x0000017e",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.013215+00:00",
        "settled_from": "${yesterday}T16:43:43.948541+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x6d99a1d0d0cf60cb50fc",
        "relay": "${name}",
        "number": 46,
        "details": "\\x0000018101",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.267597+00:00",
        "settled_from": "${yesterday}T16:43:44.137627+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x3c2eea98a033188750fc",
        "relay": "${name}",
        "number": 48,
        "details": "\\x0000018301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.518685+00:00",
        "settled_from": "${yesterday}T16:43:44.390824+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xc3bf892f022113d150fc",
        "relay": "${name}",
        "number": 50,
        "details": "\\x0000018401",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:44.784322+00:00",
        "settled_from": "${yesterday}T16:43:44.606112+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x587b17fad3bf17ec50fc",
        "relay": "${name}",
        "number": 52,
        "details": "\\x0000018601",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.038316+00:00",
        "settled_from": "${yesterday}T16:43:44.833246+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x6ef689ffb4cef78f50fc1c8ca0f2e3e7b4d850fc",
        "relay": "${name}",
        "number": 54,
        "details": "\\x000001890100d801018a01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.296933+00:00",
        "settled_from": "${yesterday}T16:43:45.070473+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x9f997feaee4c73d450fc",
        "relay": "${name}",
        "number": 56,
        "details": "\\x0000018c01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.550961+00:00",
        "settled_from": "${yesterday}T16:43:45.474489+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d350fc",
        "relay": "${name}",
        "number": 58,
        "details": "\\x0000018e01",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:45.851565+00:00",
        "settled_from": "${yesterday}T16:43:45.732797+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xa5a3e96be8ec574650fc",
        "relay": "${name}",
        "number": 60,
        "details": "\\x0000019101",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.100479+00:00",
        "settled_from": "${yesterday}T16:43:45.988097+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\x5fc7a51033e65b5c50fc",
        "relay": "${name}",
        "number": 62,
        "details": "\\x0000019301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.351742+00:00",
        "settled_from": "${yesterday}T16:43:46.235558+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    },
    {
        "keys": "\\xf2204a6e67131be750fc",
        "relay": "${name}",
        "number": 64,
        "details": "\\x0000019401",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e65626539396233652e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:46.60199+00:00",
        "settled_from": "${yesterday}T16:43:46.462255+00:00",
        "newest_created": "2027-01-03T16:43:20.268323+00:00",
        "oldest_created": "2027-01-03T16:43:20.268323+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.relay OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.relay, $rows$[
    {
        "home": null,
        "slot": "${slot_0}/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"slot\",\"position\":\"${lsn:-91664}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-91664}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 16:43:20.350305+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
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
                            "time": "${yesterday}T16:43:16.723254Z"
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
                    "time": "${yesterday}T16:43:16.723254Z"
                },
                "timeline": 1
            },
            "deployment": {
                "kind": "configured",
                "sinks": [
                    {
                        "kind": "kafka",
                        "name": "events",
                        "address_digest": "3iszAW/TXufd70Z1"
                    },
                    {
                        "kind": "http",
                        "name": "hooks",
                        "address_digest": "tOhXJpJnWVwfOTaL"
                    }
                ]
            },
            "publication": "${slot_0}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:38.839694+00:00",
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
        "polled": "{\"identity\":\"${system_identifier}/${schedule_oid}\",\"file\":${schedule_file},\"columns\":{\"aggregate_id\":{\"number\":3,\"initial_default\":null},\"aggregate_type\":{\"number\":2,\"initial_default\":null},\"deliver_at\":{\"number\":9,\"initial_default\":null},\"error\":{\"number\":10,\"initial_default\":null},\"event_type\":{\"number\":4,\"initial_default\":null},\"id\":{\"number\":1,\"initial_default\":null},\"payload\":{\"number\":5,\"initial_default\":null},\"schedule_created_at\":{\"number\":12,\"initial_default\":null},\"schedule_id\":{\"number\":11,\"initial_default\":null},\"schedule_retry_at\":{\"number\":13,\"initial_default\":null},\"type\":{\"number\":4,\"initial_default\":null}},\"losses\":{}}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:18.491437+00:00",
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
            "lsn": "${lsn:-85280}",
            "keys": 6,
            "only": false,
            "rate": 5,
            "sent": 27,
            "waits": null,
            "cursor": {
                "key": -1236407867888592266,
                "place": 73,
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
                        "a-5"
                    ],
                    "number": -1236407867888592266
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
                    "key": -1236407867888592266,
                    "place": 73,
                    "table": "\"public\".\"outbox\""
                },
                "routes": [],
                "missing": [
                ],
                "started": [
                    "\"public\".\"outbox\"",
                    -1236407867888592266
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
                -1236407867888592266
            ],
            "asked_at": "${yesterday}T16:43:40.092328Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T16:43:16.911673+00:00",
        "held_until": "${yesterday}T16:43:39.518181+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:39.516562+00:00",
        "created_lsn": "${lsn:-563880}",
        "probe_epoch": null,
        "published_at": "${yesterday}T16:43:20.659194+00:00",
        "published_of": "{\"public.outbox\":\"${outbox_oid}/${publication_oid_1}/${publication_xmin_1}/${publication_rel_oid_1}\"}",
        "published_to": "${after_seed}",
        "published_from": "${before_seed}",
        "system_identifier": "${system_identifier}"
    },
    {
        "home": null,
        "slot": "${name}/keys/state",
        "epoch": ${writer},
        "format": 1,
        "polled": "[{\"table\":{\"schema\":\"public\",\"table\":\"outbox\"},\"oid\":${outbox_oid},\"database\":\"${system_identifier}/${relay_oid}\",\"slot\":\"${slot_0}\",\"asked_at\":\"${yesterday}T16:43:31.856543Z\",\"to\":null,\"key\":{\"parts\":[\"refund\",\"r-1\"],\"number\":-5276397348720515354},\"destination\":\"/refunds\",\"event\":\"00000000-0000-0000-0000-000000000115\",\"place\":115,\"cause\":\"rejected\"}]",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:32.444439+00:00",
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
        "polled": "{\"revision\":1799167416607,\"pauses\":[{\"sink\":\"hooks\",\"address_digest\":\"3a20d37e5f5af6e3\",\"other_sinks\":[],\"reason\":\"receiver upgrade\",\"operator\":\"uid 0\",\"since\":\"${yesterday}T16:43:36.607089Z\",\"until\":null}]}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:36.599547+00:00",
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
        "polled": "{\"epoch\":3,\"revision\":1799167416607}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:38.863409+00:00",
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
        "polled": "{\"epoch\":3,\"revision\":1799167416607}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:39.414781+00:00",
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
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"slot\",\"position\":\"${lsn:-87504}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-87936}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 16:43:20.659194+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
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
                            "time": "${yesterday}T16:43:16.976378Z"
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
                    "time": "${yesterday}T16:43:16.976378Z"
                },
                "timeline": 1
            },
            "deployment": {
                "kind": "configured",
                "sinks": [
                    {
                        "kind": "kafka",
                        "name": "events",
                        "address_digest": "3iszAW/TXufd70Z1"
                    },
                    {
                        "kind": "http",
                        "name": "hooks",
                        "address_digest": "tOhXJpJnWVwfOTaL"
                    }
                ]
            },
            "publication": "${slot_1}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:39.516562+00:00",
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
        "slot": "${slot_0}",
        "epoch": 3,
        "format": 1,
        "polled": null,
        "resend": {
            "to": null,
            "lsn": "${lsn:-85280}",
            "keys": 4,
            "only": false,
            "rate": 5,
            "sent": 20,
            "waits": null,
            "cursor": {
                "key": -7059263582477525261,
                "place": 9223372036854775807,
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
                "key": null,
                "table": {
                    "oid": ${outbox_oid},
                    "name": {
                        "table": "outbox",
                        "schema": "public"
                    },
                    "signature": "CASE num_nonnulls(\"aggregate_id\") WHEN 0 THEN hashtextextended(CASE num_nulls(\"id\") WHEN 0 THEN concat(\"id\") END, 1) ELSE hashtextextended(ROW(\"aggregate_type\", \"aggregate_id\")::text, 0) END, coalesce(\"seq\"::bigint, 0)"
                },
                "cursor": {
                    "key": -7059263582477525261,
                    "place": 9223372036854775807,
                    "table": "\"public\".\"outbox\""
                },
                "routes": [],
                "missing": [
                ],
                "started": [
                    "\"public\".\"outbox\"",
                    -6350716097733082287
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
                -6350716097733082287
            ],
            "asked_at": "${yesterday}T16:43:40.092328Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T16:43:16.620415+00:00",
        "held_until": "${yesterday}T16:43:38.840855+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:38.839694+00:00",
        "created_lsn": "${lsn:-567168}",
        "probe_epoch": null,
        "published_at": "${yesterday}T16:43:20.350305+00:00",
        "published_of": "{\"public.outbox\":\"${outbox_oid}/${publication_oid_0}/${publication_xmin_0}/${publication_rel_oid_0}\"}",
        "published_to": "${after_seed}",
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
        "deliver_at": "${yesterday}T16:43:33.903649+00:00",
        "schedule_id": 1,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:33.904373+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000202",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 202
        },
        "deliver_at": "${yesterday}T16:43:33.903649+00:00",
        "schedule_id": 2,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:33.904958+00:00"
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
        "schedule_created_at": "${yesterday}T16:43:33.904978+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000001",
        "type": "scheduled",
        "error": "23505: duplicate key value violates unique constraint \"outbox_pkey\"",
        "payload": {
            "n": 1
        },
        "deliver_at": "${yesterday}T16:43:33.903649+00:00",
        "schedule_id": 4,
        "aggregate_id": "failed",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:33.904986+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.unaccounted OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.unaccounted, $rows$[]$rows$);

-- Already resent: [2,3,4,5,6,10,12,13,14,15,16,20,22,23,24,25,26,30,32,33,34,35,36,40,43,44,45,46,50,53,54,55,56,60,63,64,65,66,70,73,74,75,76,80,83,85,86,90,93,95,96,100]
