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
        "size": 363,
        "slot": "${name}",
        "class": null,
        "reason": null,
        "id_hash": -5119971997523293666,
        "ordinal": 112,
        "attempts": 0,
        "parked_at": "${yesterday}T16:42:59.504583+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-113984}",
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
        "committed_at": "${yesterday}T16:42:47.987704+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000113",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 113}",
            "2027-01-03 16:42:47.985008+00",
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
        "size": 363,
        "slot": "${name}",
        "class": "poison",
        "reason": "an event of 139 bytes exceeds the size limit of 64 bytes for topic `${topics}payment` (`max.message.bytes`)",
        "id_hash": 6127599902831605187,
        "ordinal": 110,
        "attempts": 2,
        "parked_at": "${yesterday}T16:42:59.504583+00:00",
        "unit_hash": 3571840309034999964,
        "commit_lsn": "${lsn:-113984}",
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
        "committed_at": "${yesterday}T16:42:47.987704+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000111",
            "payment",
            "a-2",
            "seeded",
            "{\"n\": 111}",
            "2027-01-03 16:42:47.985008+00",
            "111",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:00.915151+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:42:49.381353+00:00"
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
        "attempts": 2,
        "parked_at": "${yesterday}T16:42:59.504583+00:00",
        "unit_hash": 3567586582936165985,
        "commit_lsn": "${lsn:-113984}",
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
        "committed_at": "${yesterday}T16:42:47.987704+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000112",
            "payment",
            "a-1",
            "seeded",
            "{\"n\": 112}",
            "2027-01-03 16:42:47.985008+00",
            "112",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:00.915431+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:42:49.407517+00:00"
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
        "class": "transient {\"attempts\":1,\"code\":\"HTTP_422\",\"destination\":\"/dead\",\"reason\":\"`http://127.0.0.1:42325` responded with 422 Unprocessable Entity (HTTP_422)\"}",
        "reason": "`http://127.0.0.1:42325` responded with 503 Service Unavailable",
        "id_hash": -9167712744088086134,
        "ordinal": 115,
        "attempts": 14,
        "parked_at": "${yesterday}T16:42:58.47678+00:00",
        "unit_hash": -2115095795608677894,
        "commit_lsn": "${lsn:-113984}",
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
        "committed_at": "${yesterday}T16:42:47.987704+00:00",
        "table_schema": "public",
        "column_values": [
            "00000000-0000-0000-0000-000000000116",
            "complaint",
            "r-1",
            "leftover",
            "{\"n\": 116}",
            "2027-01-03 16:42:47.985008+00",
            "116",
            "${seed_xid}"
        ],
        "last_tried_at": "${yesterday}T16:43:07.398024+00:00",
        "column_lengths": null,
        "first_tried_at": "${yesterday}T16:42:48.341488+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.receipts OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.receipts, $rows$[
    {
        "keys": "\\x54e67fd1913dfcc36078",
        "relay": "${name}",
        "number": 1,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.364558+00:00",
        "settled_from": "${yesterday}T16:42:48.341488+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x90537a5b5233cdda6078",
        "relay": "${name}",
        "number": 2,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.411887+00:00",
        "settled_from": "${yesterday}T16:42:48.397396+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x45548504023dd9b06078",
        "relay": "${name}",
        "number": 3,
        "details": "\\x00000100",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.727115+00:00",
        "settled_from": "${yesterday}T16:42:48.720073+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x7ae0d8212c2246d36078",
        "relay": "${name}",
        "number": 4,
        "details": "\\x00000101",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.864515+00:00",
        "settled_from": "${yesterday}T16:42:48.827183+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x3e95db2e876dae316078773937731d4f15cd60786ba607f597bd972e6078b74dc8c7105783ef6078dbc0e0daea64e0ec607848ea933b836059de6078773fc5d6e14c7eb76078fb28a3ace044d94360788055f4d1b2f3936b6078a5a3e96be8ec57466078ba569f8f9ed9c44c60780851aebf6f5c12e6607801a85f65523c872a6078139f5790327e70da6078070f96f3ecc6cbb06078b76baed3a7013cd060785f25df0d2ae5ad7560785634b6b55b3b682e6078cd168d54e8df656f60785fc7a51033e65b5c6078399da729a4e19fdd6078ae493d4b69d3cad16078edd797f82e8b288b6078c4a033afc781b9d0607803eada28dcffc5ea60782892dbddee59380a6078904821f7b3a9a29d6078f403259804a9e6f560788767f08947903a5e6078f2204a6e67131be76078e2067c0fc723a928607802ba7c90e0afcb5560786d99a1d0d0cf60cb6078a975dec7f71cde3460787c4dc595b251fefe6078ce5b258fd23649f46078444eab2f671ab96460780ea16d4835f857746078ad9735c7a2ee761d60789671d930485916386078c3fe27250f84f9976078b9aad04dc9dd170d60783c2eea98a0331887607852d4eb7207be863460787255d449294ed10260786f1f49ff86b3010160783fee092f3245657b6078f7e3a03de185efdd607844329e068c943eb860782dd302d791e3918660788d8095710d57bdd26078880a106d43e941c16078c3bf892f022113d16078025959a5bb18140b6078c357c162c2429c0660782eea03d5db03e9a360782e5d5aac0f6101b7607859e0b79ad839464360785870a6b48ba95e1c60789ef8175b479a3d186078bbd34b762b8beaf260785b6cdab8698766c86078587b17fad3bf17ec607815a78263cad68be36078dd6e7d45d72c6c5c6078cf501761cb0c51dc6078d35cf008e1be210460789953dc827666987f60789e681057485ca4c76078e21a25d477f937da60785988d016d02439f460787f68a1d68dfd771160786ef689ffb4cef78f6078d749d3cf688cf98a60781166ba70d9b92a34607880de40a420633a8f607803f4c4dd582b917d607827ae4e6742421a776078c6cefbe9915dad5f607880d7a483240d9fa36078e3c2b1fee64b783f60787be4a81a288c83fb60781c8ca0f2e3e7b4d86078916c19d2772d14896078d2af84d97762d8a960783bdbb3295dd559d160784fc7f30e7e44a7176078e3a51ec19e0cecb46078ac8c845abe7e5d596078e378d0d8f1147f506078f3a17111d520ebe0607892b8b3b97526ead360789f997feaee4c73d4607884b546dbaca289b660787db5849663bd9cc5607839e6e3f1b03e6e3860783f4ba380ed45c88660783a387e1c0358247c6078",
        "relay": "${name}",
        "number": 5,
        "details": "\\x00000102000001030000010400000105000001060000010700000108000001090000010a0000010b0000010c0000010d0000010e0000010f000001100000011100000112000001130000011400000115000001160000011700000118000001190000011a0000011b0000011c0000011d0000011e0000011f000001200000012100000122000001230000012400000125000001260000012700000128000001290000012a0000012b0000012c0000012d0000012e0000012f000001300000013100000132000001330000013400000135000001360000013700000138000001390000013a0000013b0000013c0000013d0000013e0000013f000001400000014100000142000001430000014400000145000001460000014700000148000001490000014a0000014b0000014c0000014d0000014e0000014f000001500000015100000152000001530000015400000155000001560000015700000158000001590000015a0000015b0000015c0000015d0000015e0000015f00000160000001610000016200000163",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.896144+00:00",
        "settled_from": "${yesterday}T16:42:48.874214+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xc100870130178c126078",
        "relay": "${name}",
        "number": 6,
        "details": "\\x00000200",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:48.979033+00:00",
        "settled_from": "${yesterday}T16:42:48.968897+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xfeed75bab2e9b7e16078",
        "relay": "${name}",
        "number": 7,
        "details": "\\x00000300",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.052521+00:00",
        "settled_from": "${yesterday}T16:42:48.987869+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xda8f9e30a55baedd6078",
        "relay": "${name}",
        "number": 8,
        "details": "\\x00000201",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.328351+00:00",
        "settled_from": "${yesterday}T16:42:49.315528+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x78d9dc1fa9e09fcf6078",
        "relay": "${name}",
        "number": 9,
        "details": "\\x00000301",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.373106+00:00",
        "settled_from": "${yesterday}T16:42:49.359211+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xbe0f09f10c9cd0016078",
        "relay": "${name}",
        "number": 10,
        "details": "\\x00000202",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.459373+00:00",
        "settled_from": "${yesterday}T16:42:49.421695+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x550c5aa1f21c713c6078",
        "relay": "${name}",
        "number": 11,
        "details": "\\x00000203",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.511952+00:00",
        "settled_from": "${yesterday}T16:42:49.506352+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xdb94878bf627ab906078a7ca045ae421c99e6078",
        "relay": "${name}",
        "number": 12,
        "details": "\\x0000020400210302",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.610893+00:00",
        "settled_from": "${yesterday}T16:42:49.534116+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x84cee21f9615a63c6078f82f62850b81a76e6078",
        "relay": "${name}",
        "number": 13,
        "details": "\\x00000303000c0304",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e6f72646572222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:42:49.673019+00:00",
        "settled_from": "${yesterday}T16:42:49.615081+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x54e67fd1913dfcc36078",
        "relay": "${name}",
        "number": 14,
        "details": "\\x000000",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a22686f6f6b73222c2264657374696e6174696f6e223a222f726566756e6473227d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:01.514679+00:00",
        "settled_from": "${yesterday}T16:43:01.503427+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xfb28a3ace044d9436078",
        "relay": "${name}",
        "number": 15,
        "details": "\\x00000164",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.139863+00:00",
        "settled_from": "${yesterday}T16:43:09.137363+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x5634b6b55b3b682e6078",
        "relay": "${name}",
        "number": 16,
        "details": "\\x00000165",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.175319+00:00",
        "settled_from": "${yesterday}T16:43:09.15198+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xf403259804a9e6f56078",
        "relay": "${name}",
        "number": 17,
        "details": "\\x00000166",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.331677+00:00",
        "settled_from": "${yesterday}T16:43:09.329719+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x0ea16d4835f857746078",
        "relay": "${name}",
        "number": 18,
        "details": "\\x00000167",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.362346+00:00",
        "settled_from": "${yesterday}T16:43:09.341154+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xf7e3a03de185efdd6078",
        "relay": "${name}",
        "number": 19,
        "details": "\\x00000168",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.52806+00:00",
        "settled_from": "${yesterday}T16:43:09.526306+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x59e0b79ad83946436078",
        "relay": "${name}",
        "number": 20,
        "details": "\\x00000169",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.568981+00:00",
        "settled_from": "${yesterday}T16:43:09.542274+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x9953dc827666987f6078",
        "relay": "${name}",
        "number": 21,
        "details": "\\x0000016a",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.741651+00:00",
        "settled_from": "${yesterday}T16:43:09.737115+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x27ae4e6742421a776078",
        "relay": "${name}",
        "number": 22,
        "details": "\\x0000016b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.789751+00:00",
        "settled_from": "${yesterday}T16:43:09.756511+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xe3a51ec19e0cecb46078",
        "relay": "${name}",
        "number": 23,
        "details": "\\x0000016c",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:09.951577+00:00",
        "settled_from": "${yesterday}T16:43:09.939244+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x3a387e1c0358247c6078",
        "relay": "${name}",
        "number": 24,
        "details": "\\x0000016d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.00337+00:00",
        "settled_from": "${yesterday}T16:43:09.960594+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x3e95db2e876dae316078",
        "relay": "${name}",
        "number": 25,
        "details": "\\x0000016e",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.210248+00:00",
        "settled_from": "${yesterday}T16:43:10.198051+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xba569f8f9ed9c44c6078",
        "relay": "${name}",
        "number": 26,
        "details": "\\x0000016f",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.278979+00:00",
        "settled_from": "${yesterday}T16:43:10.218426+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x399da729a4e19fdd6078",
        "relay": "${name}",
        "number": 27,
        "details": "\\x00000170",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.378153+00:00",
        "settled_from": "${yesterday}T16:43:10.37439+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xe2067c0fc723a9286078",
        "relay": "${name}",
        "number": 28,
        "details": "\\x00000171",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.472628+00:00",
        "settled_from": "${yesterday}T16:43:10.388023+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xc3fe27250f84f9976078",
        "relay": "${name}",
        "number": 29,
        "details": "\\x00000172",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.581614+00:00",
        "settled_from": "${yesterday}T16:43:10.566952+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x8d8095710d57bdd26078",
        "relay": "${name}",
        "number": 30,
        "details": "\\x00000173",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.696639+00:00",
        "settled_from": "${yesterday}T16:43:10.584677+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xbbd34b762b8beaf260785988d016d02439f46078",
        "relay": "${name}",
        "number": 31,
        "details": "\\x0000017400080175",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.829874+00:00",
        "settled_from": "${yesterday}T16:43:10.771818+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xe3c2b1fee64b783f6078",
        "relay": "${name}",
        "number": 32,
        "details": "\\x00000176",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:10.988046+00:00",
        "settled_from": "${yesterday}T16:43:10.986416+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xf3a17111d520ebe06078",
        "relay": "${name}",
        "number": 33,
        "details": "\\x00000177",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.167786+00:00",
        "settled_from": "${yesterday}T16:43:10.996508+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x6ba607f597bd972e607801a85f65523c872a6078",
        "relay": "${name}",
        "number": 34,
        "details": "\\x00000178002a0179",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.356288+00:00",
        "settled_from": "${yesterday}T16:43:11.214969+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\xedd797f82e8b288b60786d99a1d0d0cf60cb6078",
        "relay": "${name}",
        "number": 35,
        "details": "\\x0000017a0012017b",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.580494+00:00",
        "settled_from": "${yesterday}T16:43:11.440826+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x3c2eea98a03318876078c3bf892f022113d16078",
        "relay": "${name}",
        "number": 36,
        "details": "\\x0000017c0011017d",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.812245+00:00",
        "settled_from": "${yesterday}T16:43:11.658386+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x587b17fad3bf17ec6078",
        "relay": "${name}",
        "number": 37,
        "details": "\\x0000017e",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.874025+00:00",
        "settled_from": "${yesterday}T16:43:11.871067+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    },
    {
        "keys": "\\x6ef689ffb4cef78f6078",
        "relay": "${name}",
        "number": 38,
        "details": "\\x0000017f",
        "outcomes": "\\x5b7b226f7574636f6d65223a2264656c697665726564222c2273696e6b223a226576656e7473222c2264657374696e6174696f6e223a2269742e757067726164652e33623236366634642e736869706d656e74222c22636c7573746572223a7b226964223a2246593255457645575955674b556d534b724754654a67222c2262726f6b6572735f646967657374223a2230343138363538363164356338666561227d7d5d",
        "table_oid": ${outbox_oid},
        "table_name": "public.outbox",
        "written_at": "${yesterday}T16:43:11.900646+00:00",
        "settled_from": "${yesterday}T16:43:11.896642+00:00",
        "newest_created": "2027-01-03T16:42:47.985008+00:00",
        "oldest_created": "2027-01-03T16:42:47.985008+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.relay OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.relay, $rows$[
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
        "updated_at": "${yesterday}T16:42:48.05413+00:00",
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
        "polled": "{\"version\":2,\"epoch\":3,\"source\":\"slot\",\"position\":\"${lsn:-32232}\",\"streamed\":{\"system_identifier\":\"${system_identifier}\",\"timeline\":1,\"position\":\"${lsn:-32232}\"},\"progress\":{\"snapshot\":\"${after_seed}\",\"horizon\":${after_seed_xid}},\"at\":\"${yesterday} 16:42:49.078212+00\",\"round\":null,\"backfill\":null,\"owns_slot\":false,\"discards_slot\":false,\"replace_before\":\"0/0\",\"overlap_until\":\"0/0\",\"replaced_at\":null}",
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
                            "time": "${yesterday}T16:42:45.739022Z"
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
                    "time": "${yesterday}T16:42:45.739022Z"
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
                        "address_digest": "t5akhxz550SWtY0o"
                    }
                ]
            },
            "publication": "${name}"
        },
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:05.934675+00:00",
        "created_lsn": "${lsn:-200392}",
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
        "polled": "[{\"table\":{\"schema\":\"public\",\"table\":\"outbox\"},\"oid\":${outbox_oid},\"database\":\"${system_identifier}/${relay_oid}\",\"slot\":\"${name}\",\"asked_at\":\"${yesterday}T16:43:00.961929Z\",\"to\":null,\"key\":{\"parts\":[\"refund\",\"r-1\"],\"number\":-5276397348720515354},\"destination\":\"/refunds\",\"event\":\"00000000-0000-0000-0000-000000000115\",\"place\":115,\"cause\":\"rejected\"}]",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:01.546569+00:00",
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
        "polled": "{\"revision\":1799167384879,\"pauses\":[{\"sink\":\"hooks\",\"address_digest\":\"4d639ce43d602df5\",\"other_sinks\":[],\"reason\":\"receiver upgrade\",\"operator\":\"uid 0\",\"since\":\"${yesterday}T16:43:04.879053Z\",\"until\":null}]}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:04.869821+00:00",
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
        "polled": "{\"epoch\":3,\"revision\":1799167384879}",
        "resend": null,
        "held_by": null,
        "timeline": 0,
        "created_at": null,
        "held_until": null,
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:08.350735+00:00",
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
            "lsn": "${lsn:-27592}",
            "keys": 10,
            "only": false,
            "rate": 10,
            "sent": 20,
            "waits": null,
            "cursor": {
                "key": -7523684078193082142,
                "place": 9223372036854775807,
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
                    "key": -7523684078193082142,
                    "place": 9223372036854775807,
                    "table": "\"public\".\"outbox\""
                },
                "routes": [],
                "missing": [
                ],
                "started": [
                    "\"public\".\"outbox\"",
                    -7059263582477525261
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
                -7059263582477525261
            ],
            "asked_at": "${yesterday}T16:43:08.752956Z",
            "ended_at": null,
            "left_out": 0,
            "not_sent": 0,
            "is_canceled": false
        },
        "held_by": null,
        "timeline": 1,
        "created_at": "${yesterday}T16:42:45.641668+00:00",
        "held_until": "${yesterday}T16:43:05.936083+00:00",
        "slot_limit": null,
        "updated_at": "${yesterday}T16:43:05.934675+00:00",
        "created_lsn": "${lsn:-200392}",
        "probe_epoch": null,
        "published_at": "${yesterday}T16:42:49.078212+00:00",
        "published_of": "{\"public.outbox\":\"${outbox_oid}/${publication_oid}/${publication_xmin}/${publication_rel_oid}\"}",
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
        "deliver_at": "${yesterday}T16:43:02.687311+00:00",
        "schedule_id": 1,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:02.688089+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000202",
        "type": "scheduled",
        "error": null,
        "payload": {
            "n": 202
        },
        "deliver_at": "${yesterday}T16:43:02.687311+00:00",
        "schedule_id": 2,
        "aggregate_id": "overdue",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:02.692101+00:00"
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
        "schedule_created_at": "${yesterday}T16:43:02.69214+00:00"
    },
    {
        "id": "00000000-0000-0000-0000-000000000001",
        "type": "scheduled",
        "error": "23505: duplicate key value violates unique constraint \"outbox_pkey\"",
        "payload": {
            "n": 1
        },
        "deliver_at": "${yesterday}T16:43:02.687311+00:00",
        "schedule_id": 4,
        "aggregate_id": "failed",
        "aggregate_type": "order",
        "schedule_retry_at": null,
        "schedule_created_at": "${yesterday}T16:43:02.692148+00:00"
    }
]$rows$);
INSERT INTO pgoutbox.unaccounted OVERRIDING SYSTEM VALUE SELECT * FROM jsonb_populate_recordset(NULL::pgoutbox.unaccounted, $rows$[]$rows$);

-- Already resent: [3,5,10,13,15,20,23,25,30,33,35,40,43,45,50,53,55,60,63,65,70,73,75,80,83,90,93,100]
