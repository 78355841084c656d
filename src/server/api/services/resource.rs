//! The Get, List and Delete RPCs that named resources (queues, routes, alerts) share.

use wharf_base::types::Revision;
use wharf_base::types::permission::Action;
use wharf_machine::Machine;

use crate::api::errors::Refusal;
use crate::api::request::authorize::manages;
use crate::api::request::{Call, Core, TextPage};

/// Something that the state stores under a name, implemented on the state machine's view of it.
pub trait Resource: Sized {
    /// Its `wharf.v1` message.
    type Message;

    fn get(machine: &Machine, name: &str) -> Result<Self, Refusal>;

    /// Up to `count` resources whose names start with `prefix` and sort after `after`.
    fn list(machine: &Machine, prefix: &str, after: Option<&str>, count: usize) -> Vec<Self>;

    fn name(&self) -> &str;

    /// The name on which a caller needs the permission `read`.
    fn scope(&self) -> &str {
        self.name()
    }

    /// The queue that it sends to, whose manager can list it too.
    fn destination(&self) -> &str {
        ""
    }

    /// What the stored names start with. Names in the default namespace are stored without it.
    fn stored_prefix(prefix: &str) -> &str {
        prefix.strip_prefix("default/").unwrap_or(prefix)
    }

    /// The approximate encoded size of its message, which bounds the size of a page.
    fn size_bytes(&self) -> usize;

    fn message(&self, core: &Core) -> Self::Message;

    /// Rejects a malformed name before the state is read.
    fn check_name(_name: &str) -> Result<(), Refusal> {
        Ok(())
    }
}

/// Reads one page. Returns its messages, the next page token and the revision.
pub async fn list<R: Resource>(
    core: &Core,
    call: &Call,
    prefix: &str,
    page: TextPage,
    stale_ok: bool,
) -> Result<(Vec<R::Message>, String, Revision), Refusal> {
    let prefix = R::stored_prefix(prefix);
    let read_state = |machine: &Machine| {
        let list = |after: Option<&str>, count| R::list(machine, prefix, after, count);
        page.fill(list, R::name, |view| {
            call.grant().allows(Action::Read, view.scope()) || manages(call.grant(), view.destination())
        })
    };
    let (mut views, revision) = core.read(stale_ok, call, read_state).await?;
    let next_page_token = page.cut(&mut views, R::name, R::size_bytes);
    Ok((views.iter().map(|view| view.message(core)).collect(), next_page_token, revision))
}

/// Implements the Get and List RPCs of a [`Resource`], and optionally a Delete RPC that takes a name and
/// `if_revision`.
macro_rules! resource_rpcs {
    (
        $view:ty,
        get $get:ident -> $got:ident { $one:ident },
        list $list:ident -> $listed:ident { $many:ident },
        $(delete $delete:ident -> $deleted:ident by $op:ident,)?
    ) => {
        const _: () = {
            use $crate::api::errors::Refusal;
            use $crate::api::request::{Call, Core, Placement, Rpc, TextPage};
            use $crate::api::services::resource::{self, Resource};

            impl Rpc for v1::$get {
                fn placement(&self) -> Placement {
                    Placement::of_read(self.stale_ok)
                }

                async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
                    <$view>::check_name(&self.name)?;
                    let (view, revision) =
                        core.read(self.stale_ok, call, |machine| <$view>::get(machine, &self.name)).await?;
                    Ok(v1::$got { $one: Some(view?.message(core)), revision: revision.0 })
                }
            }

            impl Rpc for v1::$list {
                fn placement(&self) -> Placement {
                    Placement::of_read(self.stale_ok)
                }

                async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
                    let filter = Self { page_size: 0, page_token: String::new(), stale_ok: false, ..self.clone() };
                    let page = TextPage::of(core, self.page_size, &self.page_token, &filter)?;
                    let ($many, next_page_token, revision) =
                        resource::list::<$view>(core, call, &self.prefix, page, self.stale_ok).await?;
                    Ok(v1::$listed { $many, next_page_token, revision: revision.0 })
                }
            }

            $(impl Rpc for v1::$delete {
                async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
                    let Self { name, if_revision } = self.clone();
                    let (_, revision) = core.propose(Lane::Settle, Op::$op($op { name, if_revision }), call).await?;
                    Ok(v1::$deleted { revision: revision.0 })
                }
            })?
        };
    };
}
pub(super) use resource_rpcs;
