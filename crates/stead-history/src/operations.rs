//! The list of a history's operations.

use super::Operation;
use std::{
    ops::{Index, IndexMut},
    sync::Arc,
};

/// Clones share each operation until one of them changes it, so that a history can be judged while it grows.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Operations(Vec<Arc<Operation>>);

impl Operations {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Operation> + Clone {
        self.0.iter().map(Arc::as_ref)
    }

    /// Returns the operations that started at or after a time.
    pub fn started_since(&self, since_us: u64) -> impl Iterator<Item = &Operation> + Clone {
        let first = self.0.partition_point(|operation| operation.start_us < since_us);
        self.0[first..].iter().map(Arc::as_ref)
    }

    pub fn push(&mut self, operation: Operation) {
        self.0.push(Arc::new(operation));
    }

    pub fn sort_by_start(&mut self) {
        self.0.sort_by_key(|operation| operation.start_us);
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Operation> {
        self.0.iter_mut().map(Arc::make_mut)
    }

    pub fn retain(&mut self, is_kept: impl Fn(&Operation) -> bool) {
        self.0.retain(|operation| is_kept(operation));
    }
}

impl FromIterator<Operation> for Operations {
    fn from_iter<I: IntoIterator<Item = Operation>>(operations: I) -> Self {
        Self(operations.into_iter().map(Arc::new).collect())
    }
}

impl Index<usize> for Operations {
    type Output = Operation;

    fn index(&self, index: usize) -> &Operation {
        &self.0[index]
    }
}

impl IndexMut<usize> for Operations {
    fn index_mut(&mut self, index: usize) -> &mut Operation {
        Arc::make_mut(&mut self.0[index])
    }
}
