//! Follows a client's table of headers, as far as it takes to know the path, the timeout and the token of a call. Pure.

use std::cell::OnceCell;
use std::collections::VecDeque;

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::port::http2::hpack::{self, HpackField, HpackName, HpackString};

/// The size of the table: HTTP/2's default, which our server does not change.
pub const TABLE_BYTES: usize = 4_096;
/// What an entry counts besides its name and value.
const ENTRY_BYTES: usize = 32;
/// The index of the newest entry. The static table comes before it.
const NEWEST: usize = 62;

/// The headers that decide about a call, besides its path.
static DECIDING: [HeaderName; 3] =
    [HeaderName::from_static("grpc-timeout"), HeaderName::from_static("token"), AUTHORIZATION];

/// What a header is good for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HeaderRole {
    Path,
    /// With its index in [`DECIDING`].
    Deciding(usize),
    /// It would make any other request malformed.
    Bound,
    Other,
}

struct HpackEntry {
    role: HeaderRole,
    /// At most what the client counts. So entries stay here for at least as long as they do there.
    size: usize,
    is_huffman: bool,
    /// Empty if the value does not matter.
    bytes: Box<[u8]>,
    decoded: OnceCell<Option<HeaderValue>>,
}

#[derive(Default)]
pub struct HpackTable {
    /// The newest first.
    entries: VecDeque<HpackEntry>,
    size: usize,
}

/// What a header block says.
#[derive(Default)]
pub struct HeaderBlock {
    pub path: Option<HeaderValue>,
    /// Those that are [`DECIDING`].
    pub headers: HeaderMap,
    /// Its fields that change the table, as they were sent.
    pub added: Vec<u8>,
    /// Whether those fields can be part of another request instead.
    pub is_droppable: bool,
}

impl HpackTable {
    /// Makes the changes of `block`, and decodes it if it `is_wanted`. `None`: it is malformed, and the table is of no more use.
    pub fn read(&mut self, block: &[u8], is_wanted: bool) -> Option<HeaderBlock> {
        let (mut said, mut at) = (HeaderBlock { is_droppable: is_wanted, ..HeaderBlock::default() }, 0);
        while at < block.len() {
            let (field, end) = hpack::field(block, at)?;
            match field {
                HpackField::Resize => said.is_droppable = false,
                HpackField::Indexed(index) if is_wanted && index >= NEWEST => {
                    let entry = self.entries.get(index - NEWEST)?;
                    said.note(entry.role, || entry.value());
                }
                HpackField::Written { name, value, is_added } if is_wanted || is_added => {
                    let role = self.role(&name)?;
                    if is_wanted {
                        said.note(role, || decode(value));
                    }
                    if is_added {
                        self.add(role, value);
                    }
                    if is_wanted && is_added {
                        said.added.extend_from_slice(&block[at..end]);
                        said.is_droppable &=
                            !matches!(role, HeaderRole::Path | HeaderRole::Bound) && said.added.len() <= TABLE_BYTES;
                    }
                }
                HpackField::Indexed(_) | HpackField::Written { .. } => {}
            }
            at = end;
        }
        Some(said)
    }

    fn role(&self, name: &HpackName<'_>) -> Option<HeaderRole> {
        Some(match *name {
            HpackName::Indexed(index @ NEWEST..) => self.entries.get(index - NEWEST)?.role,
            // In the static table: `:path`, `authorization`, the other names with a colon, and `content-length`.
            HpackName::Indexed(4 | 5) => HeaderRole::Path,
            HpackName::Indexed(23) => HeaderRole::Deciding(2),
            HpackName::Indexed(..=14 | 28) => HeaderRole::Bound,
            HpackName::Indexed(_) => HeaderRole::Other,
            HpackName::Written(name) => match &*name.read()? {
                b":path" => HeaderRole::Path,
                [b':', ..] | b"content-length" => HeaderRole::Bound,
                name => {
                    let position = DECIDING.iter().position(|deciding| deciding.as_str().as_bytes() == name);
                    position.map_or(HeaderRole::Other, HeaderRole::Deciding)
                }
            },
        })
    }

    fn add(&mut self, role: HeaderRole, value: HpackString<'_>) {
        // No code is longer than four bytes.
        let size = ENTRY_BYTES + value.bytes.len() / if value.is_huffman { 4 } else { 1 };
        let bytes = if matches!(role, HeaderRole::Path | HeaderRole::Deciding(_)) {
            value.bytes.into()
        } else {
            Box::default()
        };
        self.entries.push_front(HpackEntry {
            role,
            size,
            is_huffman: value.is_huffman,
            bytes,
            decoded: OnceCell::new(),
        });
        self.size += size;
        while self.size > TABLE_BYTES
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size;
        }
    }
}

impl HpackEntry {
    fn value(&self) -> Option<HeaderValue> {
        let text = HpackString { is_huffman: self.is_huffman, bytes: &self.bytes, size: self.bytes.len() };
        self.decoded.get_or_init(|| decode(text)).clone()
    }
}

impl HeaderBlock {
    fn note(&mut self, role: HeaderRole, value: impl FnOnce() -> Option<HeaderValue>) {
        match role {
            HeaderRole::Path => self.path = value(),
            HeaderRole::Deciding(index) => self.headers.extend(value().map(|value| (DECIDING[index].clone(), value))),
            HeaderRole::Bound | HeaderRole::Other => {}
        }
    }
}

fn decode(text: HpackString<'_>) -> Option<HeaderValue> {
    HeaderValue::from_bytes(&text.read()?).ok()
}
