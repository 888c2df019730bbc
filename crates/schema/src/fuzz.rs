//! Provides the fuzz target for the Avro encoder and decoder.

use std::sync::LazyLock;

use super::{AvroSchema, OptionalMembers, SchemaTexts};

/// A recursive record that covers unions, arrays, maps, logical types and defaults.
const SCHEMA: &str = r#"{"type": "record", "name": "R", "fields": [
    {"name": "a", "type": ["null", "long", "double", "string", {"type": "array", "items": "R"}], "default": null},
    {"name": "b", "type": {"type": "map", "values": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}, "default": {}},
    {"name": "c", "type": {"type": "long", "logicalType": "timestamp-micros"}, "default": 0}]}"#;

/// Uses `input` twice: as Avro data to decode, and as a JSON payload to encode in Avro. Neither may
/// panic, and whatever is encoded must be decodable.
pub fn avro(input: &[u8]) {
    static COMPILED: LazyLock<AvroSchema> = LazyLock::new(|| {
        let mut texts = SchemaTexts::default();
        texts
            .add("fuzz", SCHEMA)
            .and_then(|()| AvroSchema::compile(&texts))
            .expect("the schema is valid")
    });
    COMPILED.decode(input);
    // The output gets no schema ID as a prefix, so it can be decoded as it is.
    let no_prefix: &[u8] = &[];
    if let Ok(data) = COMPILED.encode_json(no_prefix, input, OptionalMembers::default()) {
        assert!(COMPILED.decode(&data).is_some());
    }
}
