//! JSON documents and Bloom filters, as the values of Redis' modules, and the modules' other records.

use bytes::BufMut;

use super::{EncodedValue, RdbVersion, put_length, put_string};
use crate::bloom::BloomHeader;
use crate::module::{DOUBLE, END, ModuleField, STRING, UNSIGNED, id_of};
use crate::reader::MODULE_AUX;
use redynamo_base::kind::Kind;

const MODULE: u8 = 7;
const BEFORE_KEYS: u64 = 1;

/// Appends a record that a module loads before the keys.
pub fn put_module_record(out: &mut Vec<u8>, module: &str, version: u64, record: &[ModuleField]) {
    let mut fields = Fields::default();
    fields.integer(BEFORE_KEYS);
    for field in record {
        match field {
            ModuleField::Integer(value) => fields.integer(*value),
            ModuleField::Double(value) => fields.double(*value),
            ModuleField::Text(value) => fields.string(value),
        }
    }
    out.push(MODULE_AUX);
    put_length(out, id_of(module, version));
    out.extend(fields.0);
    out.push(END);
}

impl EncodedValue {
    /// Encodes a JSON document as text, which RedisJSON 2.0 and later can load.
    pub fn json(text: &[u8]) -> EncodedValue {
        let mut fields = Fields::default();
        fields.string(text);
        fields.finish(Kind::Json, 3)
    }

    /// Encodes a Bloom filter from its header and the bit array of each layer.
    pub fn bloom(header: &BloomHeader, arrays: impl Iterator<Item = Vec<u8>>) -> Self {
        let mut fields = Fields::default();
        fields.integer(header.total(|layer| layer.items));
        fields.integer(header.layers.len() as u64);
        fields.integer(header.scaling.options.into());
        fields.integer(header.scaling.expansion.into());
        for (layer, array) in header.layers.iter().zip(arrays) {
            fields.integer(layer.capacity);
            fields.double(layer.error);
            fields.integer(layer.hashes.into());
            fields.double(layer.bits_per_item);
            fields.integer(layer.bytes * 8);
            fields.integer(layer.hash_bits.into());
            fields.string(&array);
            fields.integer(layer.items);
        }
        fields.finish(Kind::Bloom, 4)
    }
}

#[derive(Default)]
struct Fields(Vec<u8>);

impl Fields {
    fn integer(&mut self, value: u64) {
        self.0.push(UNSIGNED);
        put_length(&mut self.0, value);
    }

    fn double(&mut self, value: f64) {
        self.0.push(DOUBLE);
        self.0.put_f64_le(value);
    }

    fn string(&mut self, value: &[u8]) {
        // Reserve space for the following small fields too, so that appending them does not double a large buffer.
        self.0.reserve(value.len() + 64);
        self.0.push(STRING);
        put_string(&mut self.0, value);
    }

    fn finish(mut self, kind: Kind, version: u64) -> EncodedValue {
        self.0.push(END);
        let id = id_of(kind.name(), version);
        EncodedValue::new(MODULE, RdbVersion::Redis5, id, self.0.into())
    }
}
