//! `ListPackages`: pages through a queue while its packages change.
//!
//! A call examines `LIST_SCAN_STEP` packages each time it locks the state, and at most `MAX_LIST_SCAN` in total. A
//! selective filter on a long queue therefore returns short pages instead of stalling the node.

use std::ops::Range;

use prost::Message;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::{State, limits};
use wharf_machine::{Listed, Machine, Reject, Wanted};

use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::paging::{self, Tokens};
use crate::api::request::{Call, Core, Placement, Rpc};

impl Rpc for v1::ListPackagesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        let mut wanted = Wanted { states: 0, labels: self.labels.clone(), kind: self.kind.clone() };
        for (index, number) in self.states.iter().enumerate() {
            match u32::try_from(*number).ok().and_then(State::from_number) {
                Some(state) => wanted.states |= 1 << state as u32,
                None => problems.bad(At::Top, format_args!("states[{index}]"), "is not a valid package state"),
            }
        }
        let size = paging::size(self.page_size, limits::DEFAULT_LIST_PAGE, &mut problems);
        let filter = Self { page_size: 0, page_token: String::new(), stale_ok: false, ..self.clone() };
        let tokens = Tokens::of(core, Self::PATH, &filter);
        let position = tokens.decode(&self.page_token, &mut problems);
        problems.check()?;
        let (end, revision) = core.read(self.stale_ok, call, |machine| machine.list_end()).await?;
        let (mut from, end) = position.as_deref().and_then(of_bytes).unwrap_or((0, end));

        let mut packages: Vec<v1::Package> = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        for _ in 0..limits::MAX_LIST_SCAN / limits::LIST_SCAN_STEP {
            let remaining = size - packages.len();
            let listed = core.raft.view(|machine| scan_slice(machine, &queue, &wanted, from..end, remaining))?;
            next = listed.next;
            for view in listed.packages {
                let package = convert::package(&view, false);
                bytes += package.encoded_len();
                if bytes > limits::MAX_LIST_BYTES && !packages.is_empty() {
                    next = Some(view.seq);
                    break;
                }
                packages.push(package);
            }
            let Some(position) = next else { break };
            // A lagging node makes no progress from a position that it has not applied yet.
            if packages.len() >= size || bytes > limits::MAX_LIST_BYTES || position == from {
                break;
            }
            from = position;
            tokio::task::yield_now().await;
        }
        let next_page_token = next.map(|next| tokens.encode(&to_bytes(next, end))).unwrap_or_default();
        Ok(v1::ListPackagesResponse { packages, next_page_token, revision: revision.0 })
    }
}

/// Scans one slice. Apply is blocked meanwhile.
pub(crate) fn scan_slice(
    machine: &Machine,
    queue: &str,
    wanted: &Wanted,
    range: Range<u64>,
    remaining: usize,
) -> Result<Listed, Reject> {
    machine.list(queue, wanted, range.start, range.end, limits::LIST_SCAN_STEP, remaining)
}

/// Encodes the position at which a list continues, and the one at which it ends.
fn to_bytes(next: u64, end: u64) -> [u8; 16] {
    let mut position = [0; 16];
    position[..8].copy_from_slice(&next.to_le_bytes());
    position[8..].copy_from_slice(&end.to_le_bytes());
    position
}

fn of_bytes(position: &[u8]) -> Option<(u64, u64)> {
    let (next, end) = position.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*next), u64::from_le_bytes(end.try_into().ok()?)))
}
