//! Page sizes and page tokens for list RPCs.
//!
//! A token holds the position at which the list continues, and a checksum over that position, the request and the
//! cluster id. A damaged token, or one from another list or cluster, is rejected. Nodes keep no state for tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use wharf_base::types::limits;

use super::Core;
use super::rpc::Rpc;
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;

const CHECKSUM_BYTES: usize = 8;

/// Encodes and decodes the page tokens of one list.
pub struct Tokens {
    /// What the checksum covers besides the position.
    list: Vec<u8>,
}

impl Tokens {
    /// `request` must have its page token and page size cleared.
    pub fn of<R: Message>(core: &Core, name: &str, request: &R) -> Self {
        let mut list = core.raft.cluster_id().to_vec();
        list.extend_from_slice(name.as_bytes());
        request.encode(&mut list).unwrap_or_else(|_| unreachable!("a Vec has no size limit"));
        Self { list }
    }

    pub fn encode(&self, position: &[u8]) -> String {
        let token = [position, &self.checksum(position)].concat();
        URL_SAFE_NO_PAD.encode(token)
    }

    /// Returns the position in a token, or `None` to start at the beginning. An invalid token is added to `problems`.
    pub fn decode(&self, token: &str, problems: &mut Problems) -> Option<Vec<u8>> {
        if token.is_empty() {
            return None;
        }
        let decoded = URL_SAFE_NO_PAD.decode(token).ok().and_then(|mut bytes| {
            let checksum = bytes.split_off(bytes.len().checked_sub(CHECKSUM_BYTES)?);
            (checksum == self.checksum(&bytes)).then_some(bytes)
        });
        if decoded.is_none() {
            problems.bad(At::Top, "page_token", "is not valid for this request. Use the `next_page_token` of the previous response, or omit it to start \
             again");
        }
        decoded
    }

    fn checksum(&self, position: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let mut hash = xxhash_rust::xxh3::Xxh3::new();
        hash.update(&self.list);
        hash.update(position);
        hash.digest().to_le_bytes()
    }
}

/// A page of a list that is sorted by name. The next page starts after the last name, even if that item has been
/// deleted.
pub struct TextPage {
    tokens: Tokens,
    pub size: usize,
    pub after: Option<String>,
}

impl TextPage {
    pub fn of<R: Rpc>(core: &Core, page_size: u32, page_token: &str, request: &R) -> Result<Self, Refusal> {
        let mut problems = Problems::default();
        let size = size(page_size, limits::MAX_LIST_PAGE, &mut problems);
        let tokens = Tokens::of(core, R::PATH, request);
        let after = tokens.decode(page_token, &mut problems).and_then(|position| String::from_utf8(position).ok());
        problems.check()?;
        Ok(Self { tokens, size, after })
    }

    /// Lists until it has one visible item more than a page, or the list ends. `visible` may remove parts of an item.
    pub fn fill<T>(
        &self,
        list: impl Fn(Option<&str>, usize) -> Vec<T>,
        text: impl Fn(&T) -> &str,
        visible: impl Fn(&mut T) -> bool,
    ) -> Vec<T> {
        let (mut found, mut after) = (Vec::new(), self.after.clone());
        loop {
            let mut more = list(after.as_deref(), self.size + 1);
            let is_last = more.len() <= self.size;
            after = more.last().map(|last| text(last).to_owned());
            more.retain_mut(&visible);
            found.append(&mut more);
            if is_last || found.len() > self.size {
                return found;
            }
        }
    }

    /// Truncates `found` to one page by count and bytes. Returns the next page token, which is empty if nothing was
    /// removed.
    pub fn cut<T>(&self, found: &mut Vec<T>, text: impl Fn(&T) -> &str, weight: impl Fn(&T) -> usize) -> String {
        let mut bytes = 0;
        let fits = found.iter().take(self.size).take_while(|item| {
            bytes += weight(item);
            bytes <= limits::MAX_LIST_BYTES
        });
        let fits = fits.count().max(1);
        if found.len() <= fits {
            return String::new();
        }
        found.truncate(fits);
        found.last().map(|last| self.tokens.encode(text(last).as_bytes())).unwrap_or_default()
    }
}

/// Validates a requested page size. Zero means `default`.
pub fn size(requested: u32, default: usize, problems: &mut Problems) -> usize {
    let limit = limits::MAX_LIST_PAGE;
    match requested as usize {
        0 => default,
        size => {
            if size > limit {
                problems.bad(At::Top, "page_size", format_args!("must be at most {limit}"));
            }
            size.min(limit)
        }
    }
}
