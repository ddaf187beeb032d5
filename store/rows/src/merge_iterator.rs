//! Iterates over the rows of the write buffer and of the base together.

use std::cmp::Reverse;

use crate::backend::BackendIterator;
use crate::write_buffer::StripeCursor;
use crate::{Error, Row};

#[derive(Clone, Copy, Debug)]
pub enum IteratorMode<'a> {
    Start,
    /// At the first row at or after this key.
    From(&'a [u8]),
}

/// Iterates over rows in order. Before the first seek, it is at no row.
pub struct RawRowIterator<'a> {
    base: BackendIterator<'a>,
    /// One for each stripe of each layer. No two of them and the base are at the current key.
    layers: Vec<StripeCursor>,
    at: RowSource,
}

/// Who has the current row.
#[derive(Clone, Copy)]
enum RowSource {
    Nobody,
    Base,
    Layer(usize),
}

impl<'a> RawRowIterator<'a> {
    pub(crate) fn new(base: BackendIterator<'a>, layers: Vec<StripeCursor>) -> Self {
        Self { base, layers, at: RowSource::Nobody }
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: impl AsRef<[u8]>) {
        self.base.seek(key.as_ref());
        self.seek_layers(key.as_ref());
    }

    pub fn seek_to_first(&mut self) {
        self.base.seek_to_first();
        self.seek_layers(&[]);
    }

    pub fn seek_to_last(&mut self) {
        self.base.seek_to_last();
        self.at = RowSource::Nobody;
        let mut deleted: Option<Vec<u8>> = None;
        while self.base.status().is_ok() {
            let lasts = self.layers.iter().filter_map(|layer| layer.last_before(deleted.as_deref()));
            match lasts.max().filter(|(key, ..)| Some(&key[..]) >= self.base.key()) {
                Some((key, _, true)) => return self.seek(key),
                Some((key, _, false)) => {
                    if self.base.key() == Some(&key) {
                        self.base.prev();
                    }
                    deleted = Some(key);
                }
                None => {
                    if let Some(key) = self.base.key().map(<[u8]>::to_vec) {
                        self.seek_layers(&key);
                    }
                    return;
                }
            }
        }
    }

    pub fn next(&mut self) {
        match self.at {
            RowSource::Nobody => return,
            RowSource::Base => self.base.next(),
            RowSource::Layer(layer) => self.layers[layer].next(),
        }
        self.at = self.settle();
    }

    fn seek_layers(&mut self, key: &[u8]) {
        self.layers.iter_mut().for_each(|layer| layer.seek(key));
        self.at = self.settle();
    }

    /// Finds the lowest key that has a value, and moves past its older rows.
    fn settle(&mut self) -> RowSource {
        loop {
            let keys = self
                .layers
                .iter()
                .enumerate()
                .filter_map(|(number, layer)| Some((layer.key()?, Reverse(layer.rank()), number)));
            let Some((key, _, number)) = keys.min() else { return RowSource::Base };
            match self.base.key().map(|below| below.cmp(key)) {
                Some(std::cmp::Ordering::Less) => return RowSource::Base,
                Some(std::cmp::Ordering::Equal) => self.base.next(),
                // To continue with the buffer would skip the unreadable rows in silence.
                None if self.base.status().is_err() => return RowSource::Nobody,
                _ => {}
            }
            let (before, rest) = self.layers.split_at_mut(number);
            let (newest, after) = rest.split_first_mut().expect("just seen");
            before.iter_mut().chain(after).filter(|older| older.key() == newest.key()).for_each(StripeCursor::next);
            if newest.value().is_some() {
                return RowSource::Layer(number);
            }
            newest.next();
        }
    }

    /// Whether it is at a row.
    pub fn valid(&self) -> bool {
        self.key().is_some()
    }

    pub fn item(&self) -> Option<(&[u8], &[u8])> {
        Some((self.key()?, self.value()?))
    }

    pub fn key(&self) -> Option<&[u8]> {
        match self.at {
            RowSource::Nobody => None,
            RowSource::Base => self.base.key(),
            RowSource::Layer(layer) => self.layers[layer].key(),
        }
    }

    pub fn value(&self) -> Option<&[u8]> {
        match self.at {
            RowSource::Nobody => None,
            RowSource::Base => self.base.value(),
            RowSource::Layer(layer) => self.layers[layer].value(),
        }
    }

    /// Whether the iteration has ended at the last row, and not because of an error.
    ///
    /// # Errors
    /// If a row could not be read.
    pub fn status(&self) -> Result<(), Error> {
        self.base.status()
    }

    /// Copies of the rows. An error is the last item.
    pub(crate) fn copied(mut self, mode: IteratorMode<'_>) -> impl Iterator<Item = Result<Row, Error>> + use<'a> {
        match mode {
            IteratorMode::Start => self.seek_to_first(),
            IteratorMode::From(key) => self.seek(key),
        }
        let mut left = Some(self);
        std::iter::from_fn(move || {
            let rows = left.as_mut()?;
            let Some((key, value)) = rows.item() else { return left.take()?.status().err().map(Err) };
            let row = (key.into(), value.into());
            rows.next();
            Some(Ok(row))
        })
    }
}
