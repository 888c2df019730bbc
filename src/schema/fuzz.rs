//! Invariants for any payload and any Avro data.

use std::sync::LazyLock;

use super::{AvroSchema, OptionalMembers, SchemaTexts};

const SCHEMA: &str = r#"{"type": "record", "name": "R", "fields": [
    {"name": "a", "type": ["null", "long", "double", "string", {"type": "array", "items": "R"}], "default": null},
    {"name": "b", "type": {"type": "map", "values": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}}, "default": {}},
    {"name": "c", "type": {"type": "long", "logicalType": "timestamp-micros"}, "default": 0}]}"#;

/// Neither direction panics, and whatever is encoded can be decoded.
pub fn avro(input: &[u8]) {
    static COMPILED: LazyLock<AvroSchema> = LazyLock::new(|| {
        let mut texts = SchemaTexts::default();
        texts
            .add("fuzz", SCHEMA)
            .and_then(|()| AvroSchema::compile(&texts))
            .expect("the schema is valid")
    });
    COMPILED.decode(input);
    if let Ok(data) = COMPILED.encode_json(&[], input, OptionalMembers::default()) {
        assert!(COMPILED.decode(&data).is_some());
    }
}
