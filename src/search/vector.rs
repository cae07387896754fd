//! Vectors and their distances. An index keeps them as little-endian floats of 32 bits, or of 64 for `FLOAT64`. For the cosine
//! they are scaled to length 1, so that it is a dot product.

use wide::f32x8;

use redynamo_base::narrow_float::FloatFormat;

#[derive(Clone, Copy, PartialEq)]
pub enum ComponentType {
    Float(FloatFormat),
    Int8,
    Uint8,
}

#[derive(Clone, Copy, PartialEq)]
pub enum DistanceMetric {
    /// The square of the Euclidean distance.
    L2,
    InnerProduct,
    Cosine,
}

pub const COMPONENT_TYPES: [(&str, ComponentType); 6] = [
    ("FLOAT32", ComponentType::Float(FloatFormat::F32)),
    ("FLOAT64", ComponentType::Float(FloatFormat::F64)),
    ("BFLOAT16", ComponentType::Float(FloatFormat::BF16)),
    ("FLOAT16", ComponentType::Float(FloatFormat::F16)),
    ("INT8", ComponentType::Int8),
    ("UINT8", ComponentType::Uint8),
];

pub const METRICS: [(&str, DistanceMetric); 3] = [
    ("L2", DistanceMetric::L2),
    ("IP", DistanceMetric::InnerProduct),
    ("COSINE", DistanceMetric::Cosine),
];

#[derive(Clone, Copy)]
pub struct VectorSpace {
    pub component: ComponentType,
    pub dimensions: usize,
    pub metric: DistanceMetric,
}

impl VectorSpace {
    /// Returns the size of a vector as a client sends it.
    pub fn blob_bytes(self) -> usize {
        self.dimensions
            * match self.component {
                ComponentType::Float(FloatFormat::F64) => 8,
                ComponentType::Float(FloatFormat::F32) => 4,
                ComponentType::Float(_) => 2,
                ComponentType::Int8 | ComponentType::Uint8 => 1,
            }
    }

    /// Returns the size of a vector in the form of the index.
    pub(super) fn stored_bytes(self) -> usize {
        self.dimensions * if self.is_double() { 8 } else { 4 }
    }

    /// Returns the components of a vector in the form of the index.
    pub(super) fn singles(self, vector: &[u8]) -> Vec<f32> {
        if self.is_double() {
            let doubles = vector.as_chunks().0.iter();
            doubles.map(|it| f64::from_le_bytes(*it) as f32).collect()
        } else {
            let singles = vector.as_chunks().0.iter();
            singles.map(|it| f32::from_le_bytes(*it)).collect()
        }
    }

    /// Converts a client's vector to the form of the index. `None` if its size is wrong.
    pub(super) fn encode_blob(self, blob: &[u8]) -> Option<Vec<u8>> {
        let component = |bytes: &[u8]| {
            let bits = bytes
                .iter()
                .rfold(0, |bits, byte| bits << 8 | u64::from(*byte));
            match self.component {
                ComponentType::Float(format) => format.decode(bits),
                ComponentType::Int8 => (bits as i8).into(),
                ComponentType::Uint8 => bits as f64,
            }
        };
        let components = blob
            .chunks(self.blob_bytes() / self.dimensions)
            .map(component);
        (blob.len() == self.blob_bytes()).then(|| self.encode(&Vec::from_iter(components)))
    }

    /// Rounds a JSON number to the type of the components. `None` if it does not fit.
    pub(super) fn round(self, number: f64) -> Option<f64> {
        match self.component {
            ComponentType::Float(format) => format.round(number),
            ComponentType::Int8 => Some(number).filter(|it| f64::from(*it as i8) == *it),
            ComponentType::Uint8 => Some(number).filter(|it| f64::from(*it as u8) == *it),
        }
    }

    pub(super) fn encode(self, components: &[f64]) -> Vec<u8> {
        let length = match self.metric {
            DistanceMetric::Cosine => components.iter().map(|it| it * it).sum::<f64>().sqrt(),
            _ => 1.0,
        };
        if self.is_double() {
            components
                .iter()
                .flat_map(|it| (it / length).to_le_bytes())
                .collect()
        } else {
            components
                .iter()
                .flat_map(|it| (*it as f32 / length as f32).to_le_bytes())
                .collect()
        }
    }

    /// Returns the distance from `query` to the nearest of a document's vectors. Without a direction, that is a NaN that sorts last.
    pub(super) fn distance(self, query: &[u8], vectors: &[u8]) -> f64 {
        let to = |vector: &[u8]| match (self.metric, self.is_double()) {
            (DistanceMetric::L2, false) => {
                sum_singles(query, vector, |a, b| (a - b) * (a - b)).into()
            }
            (_, false) => (1.0 - sum_singles(query, vector, |a, b| a * b)).into(),
            (DistanceMetric::L2, true) => sum_doubles(query, vector, |a, b| (a - b) * (a - b)),
            (_, true) => 1.0 - sum_doubles(query, vector, |a, b| a * b),
        };
        let distances = vectors.chunks_exact(query.len()).map(to);
        distances
            .filter(|it| !it.is_nan())
            .reduce(f64::min)
            .unwrap_or(f64::NAN.abs())
    }

    fn is_double(self) -> bool {
        self.component == ComponentType::Float(FloatFormat::F64)
    }
}

/// Reads up to eight floats, and pads them with zeros.
#[inline(always)]
fn lanes(bytes: &[u8]) -> f32x8 {
    let floats = bytes.as_chunks().0;
    f32x8::from_array(std::array::from_fn(|at| {
        floats.get(at).map_or(0.0, |it| f32::from_le_bytes(*it))
    }))
}

fn sum_singles(one: &[u8], other: &[u8], term: impl Fn(f32x8, f32x8) -> f32x8) -> f32 {
    let ((one, one_rest), (other, other_rest)) = (one.as_chunks::<64>(), other.as_chunks::<64>());
    // Two sums, so that an addition need not wait for the one before it.
    let (mut low, mut high) = (f32x8::splat(0.0), f32x8::splat(0.0));
    for (one, other) in one.iter().zip(other) {
        low += term(lanes(&one[..32]), lanes(&other[..32]));
        high += term(lanes(&one[32..]), lanes(&other[32..]));
    }
    for (one, other) in one_rest.chunks(32).zip(other_rest.chunks(32)) {
        low += term(lanes(one), lanes(other));
    }
    (low + high).reduce_add()
}

fn sum_doubles(one: &[u8], other: &[u8], term: impl Fn(f64, f64) -> f64) -> f64 {
    let pairs = one.as_chunks().0.iter().zip(other.as_chunks().0);
    pairs
        .map(|(one, other)| term(f64::from_le_bytes(*one), f64::from_le_bytes(*other)))
        .sum()
}
