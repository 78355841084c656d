//! `SearchPackages` and `CountPackages`: list and count the packages that match a filter.

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::select::Selected;
use wharf_machine::view::PackageBody;

use super::filter::Selection;
use super::{pack, page_end, unpack};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::pattern::summary;
use crate::api::request::paging::{self, Tokens};
use crate::api::request::{Call, Core, Placement, Rpc};
use crate::api::services::job::identity;

/// The payloads that a page reads from disk for its previews. A payload's checksum covers all of it.
const PREVIEW_READ_BYTES: usize = 16 << 20;

fn found(call: &Call, selected: Selected<'_>) -> (v1::FoundPackage, Option<PackageBody>) {
    let view = selected.view();
    let found = v1::FoundPackage {
        package: Some(convert::package(&view, false)),
        preview: Bytes::new(),
        original: selected.original().map(|original| identity(call, original)),
        payload_bytes: view.body.as_ref().map_or(0, |body| body.payload_len() as u64),
        condition: selected.condition().map_or(0, |condition| condition as i32),
        origin_queue: selected.origin().map(|queue| queue.to_string()).unwrap_or_default(),
        error: selected.failure().map(|failure| summary(failure.error).to_string()).unwrap_or_default(),
    };
    (found, view.body)
}

async fn add_previews(core: &Core, call: &Call, page: &mut [(v1::FoundPackage, Option<PackageBody>)], len: usize) {
    let mut left = PREVIEW_READ_BYTES;
    let wanted = page.iter_mut().filter_map(|(found, body)| {
        let body = body.take().filter(|body| call.grant().allows(Action::ReadPayload, body.queue().as_str()))?;
        left = left.checked_sub(body.stored().map_or(0, |_| body.payload_len()))?;
        Some((found, body))
    });
    let (found, bodies): (Vec<_>, Vec<_>) = wanted.unzip();
    for (found, body) in found.into_iter().zip(core.raft.payloads().load(bodies).await) {
        // An unreadable payload must not hide the package from an operator.
        let payload = body.as_ref().map_or(&[][..], PackageBody::payload);
        found.preview = Bytes::copy_from_slice(&payload[..len.min(payload.len())]);
    }
}

impl Rpc for v1::SearchPackagesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (selection, mut problems, preview) =
            (Selection::of(self.filter.clone())?, Problems::default(), self.preview_bytes as usize);
        problems.at_most(At::Top, "preview_bytes", preview, limits::MAX_PREVIEW_BYTES);
        let size = paging::size(self.page_size, limits::DEFAULT_LIST_PAGE, &mut problems);
        let tokens = Tokens::of(
            core,
            Self::PATH,
            &Self { filter: self.filter.clone(), newest_first: self.newest_first, ..Self::default() },
        );
        let token = unpack(tokens.decode(&self.page_token, &mut problems));
        problems.check()?;
        let (all, revision) = core.read(self.stale_ok, call, |machine| machine.positions(self.newest_first)).await?;
        let (first, last) = if let [first, last] = token[..] { (first, last) } else { all.into_inner() };
        let queues = selection.queues(core, call)?;
        let mut scan =
            core.raft.view(|machine| machine.begin_scan(&queues, &selection.filter, self.newest_first, first..=last));
        let (mut page, mut bytes, mut is_full, end) = (Vec::new(), 0, false, page_end(call));
        while scan.position().is_some() && !is_full && Instant::now() < end {
            let take = |package: Selected<'_>| {
                if package.check_unchanged(selection.max_revision).is_ok() {
                    let (found, body) = found(call, package);
                    bytes += found.encoded_len() + preview;
                    page.push((found, body));
                    is_full = page.len() >= size || bytes >= limits::MAX_LIST_BYTES;
                }
                !is_full
            };
            selection.slice(core, &mut scan, take).await;
        }
        if preview > 0 {
            add_previews(core, call, &mut page, preview).await;
        }
        Ok(v1::SearchPackagesResponse {
            packages: page.into_iter().map(|(found, _)| found).collect(),
            next_page_token: scan.position().map(|next| tokens.encode(&pack([next, last]))).unwrap_or_default(),
            revision: revision.0,
        })
    }
}

impl Rpc for v1::CountPackagesRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let selection = Selection::of(self.filter.clone())?;
        let (all, revision) = core.read(self.stale_ok, call, |machine| machine.positions(false)).await?;
        let queues = selection.queues(core, call)?;
        let (mut scan, mut count) =
            (core.raft.view(|machine| machine.begin_scan(&queues, &selection.filter, false, all)), 0);
        while scan.position().is_some() {
            if Instant::now() >= call.ends() {
                return Err(Refusal::Deadline);
            }
            let take = |package: Selected<'_>| {
                count += u64::from(package.check_unchanged(selection.max_revision).is_ok());
                true
            };
            selection.slice(core, &mut scan, take).await;
        }
        Ok(v1::CountPackagesResponse { count, revision: revision.0 })
    }
}
