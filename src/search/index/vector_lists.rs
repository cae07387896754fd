//! Sorts the vectors of an approximate field into lists by their nearest centroid, and stores their [codes](crate::quantizer).
//!
//! There is no training: a list that grows too long is split in two, and one that is emptied goes.

use std::sync::Arc;

use bytes::Bytes;

use super::index_batch::IndexBatch;
use super::row_names::{RowNames, invalid_row, last_number, with_number};
use crate::quantizer::{dot_product, encode, rotated, squared_distance};
use crate::vector::VectorSpace;
use redynamo_base::wire::Wire;
use redynamo_model::Fault;

const MIN_SPLIT_SIZE: u64 = 384;
const SPLIT_ROUNDS: usize = 8;
/// The vectors of a list that is split may also move to this many lists around it.
const NEIGHBOURS: usize = 64;

#[derive(Clone, Copy)]
pub(super) struct ListedField {
    pub(super) names: RowNames,
    pub(super) field: usize,
    pub(super) space: VectorSpace,
}

/// The numbers of a field's lists, each with its rotated centroid.
pub(crate) type Centroids = Vec<(u64, Arc<[f32]>)>;

/// Also returns their size in memory.
pub(super) fn read_centroids(
    rows: impl Iterator<Item = Result<(Bytes, Bytes), Fault>>,
) -> Result<(Centroids, usize), Fault> {
    let (mut centroids, mut bytes) = (Centroids::new(), 0);
    for row in rows {
        let (name, raw) = row?;
        let values = raw.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it));
        centroids.push((last_number(&name), values.collect()));
        bytes += 48 + raw.len();
    }
    Ok((centroids, bytes))
}

/// Returns the place of the nearest centroid. `own` is kept unless another one is nearer by more than rounding, so that equal
/// vectors do not all gather in one list.
fn nearest(centroids: &Centroids, vector: Option<&[f32]>, own: Option<usize>) -> usize {
    let Some(vector) = vector else {
        return own.unwrap_or(0);
    };
    let mut best = own.map_or((f32::INFINITY, 0), |at| {
        let rounding = dot_product(vector, vector) / 1e6;
        (squared_distance(vector, &centroids[at].1) - rounding, at)
    });
    for (at, (_, centroid)) in centroids.iter().enumerate() {
        let distance = squared_distance(vector, centroid);
        if distance < best.0 {
            best = (distance, at);
        }
    }
    best.1
}

/// A vector in a list.
struct Member {
    id: u64,
    /// Its place among the vectors of its document.
    nth: usize,
    vector: Option<Vec<f32>>,
    /// Where it lies between the two halves of a split.
    position: f32,
}

fn mean(members: &[Member], size: usize) -> Vec<f32> {
    let mut sums = vec![0.0; size];
    for vector in members.iter().flat_map(|it| &it.vector) {
        sums.iter_mut().zip(vector).for_each(|(sum, it)| *sum += it);
    }
    let count = members.len().max(1) as f32;
    sums.into_iter().map(|it| it / count).collect()
}

/// Orders the members so that two clusters follow each other, by 2-means. Returns where the second begins, and both centroids.
/// Each gets at least a quarter, so that equal vectors are divided too.
fn bisect(members: &mut [Member], size: usize) -> (usize, [Vec<f32>; 2]) {
    let (count, mut middle) = (members.len(), members.len() / 2);
    let mut centroids = [
        mean(&members[..middle], size),
        mean(&members[middle..], size),
    ];
    for _ in 0..SPLIT_ROUNDS {
        let [one, other] = &centroids;
        let direction = Vec::from_iter(other.iter().zip(one).map(|(to, from)| to - from));
        let border = (dot_product(one, &direction) + dot_product(other, &direction)) / 2.0;
        for member in members.iter_mut() {
            let vector = member.vector.as_deref().unwrap_or_default();
            member.position = dot_product(vector, &direction);
        }
        members.sort_unstable_by(|one, other| one.position.total_cmp(&other.position));
        middle = members.partition_point(|it| it.position < border);
        middle = middle.clamp(count / 4, count - count / 4);
        centroids = [
            mean(&members[..middle], size),
            mean(&members[middle..], size),
        ];
    }
    (middle, centroids)
}

impl IndexBatch<'_> {
    fn centroids(&mut self, field: ListedField) -> Result<&mut Arc<Centroids>, Fault> {
        let all = field.names.centroids(field.field);
        let known = match self.centroids.remove(&all) {
            Some(known) => known,
            None => {
                let version = self.number(&field.names.centroids_version(field.field))?;
                let load = || read_centroids(self.stored_rows(&all));
                self.cache.get_or_load((&all, version), load)?
            }
        };
        Ok(self.centroids.entry(all).or_insert(known))
    }

    /// Adds the centroid of a list, or removes it.
    fn set_centroid(
        &mut self,
        field: ListedField,
        list: u64,
        centroid: Option<&[f32]>,
    ) -> Result<(), Fault> {
        let all = Arc::make_mut(self.centroids(field)?);
        all.retain(|it| it.0 != list);
        all.extend(centroid.map(|it| (list, it.into())));
        let encoded = centroid.map(|all| all.iter().flat_map(|it| it.to_le_bytes()).collect());
        let ListedField { names, field, .. } = field;
        self.set(with_number(&names.centroids(field), list), encoded);
        let version = self.add(names.last_version(), 1)?;
        self.set_number(names.centroids_version(field), Some(version));
        Ok(())
    }

    fn add_list(&mut self, field: ListedField, centroid: &[f32]) -> Result<u64, Fault> {
        let list = self.add(field.names.last_version(), 1)?;
        self.set_centroid(field, list, Some(centroid))?;
        Ok(list)
    }

    /// Returns the new size of the list.
    fn resize_list(&mut self, field: ListedField, list: u64, change: i64) -> Result<u64, Fault> {
        let row = with_number(&field.names.lists(field.field), list);
        let size = self.renew_part(field.names, row, |it| it.saturating_add_signed(change))?;
        if size == 0 {
            self.set_centroid(field, list, None)?;
        }
        Ok(size)
    }

    /// Returns the list of each of a document's vectors.
    fn lists_of(&mut self, field: ListedField, id: u64) -> Result<Vec<u64>, Fault> {
        let stored = self.get(&field.names.lists_of(field.field, id))?;
        stored.map_or(Ok(Vec::new()), |it| {
            Vec::from_bytes(it).map_err(|_| invalid_row())
        })
    }

    /// Replaces the vectors of a document in the lists.
    pub(super) fn list_vectors(
        &mut self,
        field: ListedField,
        id: u64,
        vectors: &[u8],
    ) -> Result<(), Fault> {
        let (names, space) = (field.names, field.space);
        for (nth, list) in self.lists_of(field, id)?.into_iter().enumerate() {
            self.set(names.code(field.field, list, (id, nth)), None);
            self.resize_list(field, list, -1)?;
        }
        let mut lists = Vec::new();
        for (nth, vector) in vectors.chunks_exact(space.stored_bytes()).enumerate() {
            let vector = rotated(space, vector);
            if self.centroids(field)?.is_empty() {
                self.add_list(field, &vec![0.0; space.dimensions.next_multiple_of(64)])?;
            }
            let centroids = self.centroids(field)?.clone();
            let (list, centroid) = &centroids[nearest(&centroids, vector.as_deref(), None)];
            let code = encode(space.metric, vector.as_deref(), centroid);
            self.set(names.code(field.field, *list, (id, nth)), Some(code.into()));
            self.work_bytes += centroids.len() * centroid.len() / 128;
            // With about as many lists as each has vectors, neither the centroids nor the codes dominate a search.
            let most = MIN_SPLIT_SIZE.max(centroids.len() as u64);
            if self.resize_list(field, *list, 1)? > most {
                let name = names.codes(field.field, *list);
                self.overfull_lists.insert(name, (field, *list));
            }
            lists.push(*list);
        }
        let row = names.lists_of(field.field, id);
        self.set(row, (!lists.is_empty()).then(|| lists.to_bytes()));
        Ok(())
    }

    /// Returns whether each of a document's vectors has its code in a list.
    pub(super) fn has_listed(
        &mut self,
        field: ListedField,
        id: u64,
        vectors: &[u8],
    ) -> Result<bool, Fault> {
        let (names, lists) = (field.names, self.lists_of(field, id)?);
        let mut has_all = lists.len() == vectors.len() / field.space.stored_bytes();
        for (nth, list) in lists.into_iter().enumerate() {
            has_all &= self
                .get(&names.code(field.field, list, (id, nth)))?
                .is_some()
                && self.number(&with_number(&names.lists(field.field), list))? > 0
                && self
                    .get(&with_number(&names.centroids(field.field), list))?
                    .is_some();
        }
        Ok(has_all)
    }

    /// Takes all vectors out of a list. The batch must not have changed it.
    fn take_members(&mut self, field: ListedField, list: u64) -> Result<Vec<Member>, Fault> {
        let (names, mut members) = (field.names, Vec::<Member>::new());
        let mut vectors = Bytes::new();
        for row in self.stored_rows(&names.codes(field.field, list)) {
            let name = row?.0;
            let (id, nth) = RowNames::vector_of_code(&name);
            if members.last().is_none_or(|it| it.id != id) {
                vectors = (self.get(&names.vectors(field.field, id))?).unwrap_or_default();
            }
            let vector = vectors.chunks_exact(field.space.stored_bytes()).nth(nth);
            members.push(Member {
                id,
                nth,
                vector: vector.and_then(|it| rotated(field.space, it)),
                position: 0.0,
            });
            self.set(name, None);
        }
        self.resize_list(field, list, i64::MIN)?;
        Ok(members)
    }

    pub(super) fn split_list(&mut self, field: ListedField, list: u64) -> Result<(), Fault> {
        let (names, space) = (field.names, field.space);
        let mut members = self.take_members(field, list)?;
        let size = space.dimensions.next_multiple_of(64);
        let (whole, (middle, halves)) = (mean(&members, size), bisect(&mut members, size));
        let others = self.centroids(field)?.iter();
        let mut others =
            Vec::from_iter(others.map(|it| (squared_distance(&whole, &it.1), it.clone())));
        others.sort_unstable_by(|one, other| one.0.total_cmp(&other.0));
        let mut targets = Centroids::new();
        for centroid in halves {
            targets.push((self.add_list(field, &centroid)?, centroid.into()));
        }
        targets.extend(others.into_iter().take(NEIGHBOURS).map(|it| it.1));
        let mut sizes = vec![0; targets.len()];
        for (
            at,
            Member {
                id, nth, vector, ..
            },
        ) in members.into_iter().enumerate()
        {
            let target = nearest(&targets, vector.as_deref(), Some((at >= middle).into()));
            let (list, centroid) = &targets[target];
            let code = encode(space.metric, vector.as_deref(), centroid);
            self.set(names.code(field.field, *list, (id, nth)), Some(code.into()));
            let mut lists = self.lists_of(field, id)?;
            lists
                .iter_mut()
                .skip(nth)
                .take(1)
                .for_each(|it| *it = *list);
            self.set(names.lists_of(field.field, id), Some(lists.to_bytes()));
            sizes[target] += 1;
        }
        for (at, ((list, _), added)) in targets.iter().zip(sizes).enumerate() {
            if at < 2 || added > 0 {
                self.resize_list(field, *list, added)?;
            }
        }
        Ok(())
    }
}
