//! TopologyService.

use wharf_base::proto::v1;
use wharf_base::proto::v1::difference::Of;
use wharf_base::proto::v1::topology_service_server::TopologyService;
use wharf_machine::Reply;
use wharf_machine::command::{ApplyTopology, CreateQueue, Op};
use wharf_machine::view::Difference;

use super::{alert, route};
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::authorize::Action;
use crate::api::request::context::Call;
use crate::api::request::forward::{Place, Rpc};
use crate::api::{Core, convert, unary_service};
use crate::raft::handle::Lane;

unary_service! {
    TopologyService {
        async fn apply_topology(ApplyTopologyRequest) -> ApplyTopologyResponse;
    }
}

impl Rpc for v1::ApplyTopologyRequest {
    const ACTION: Action = Action::ManageQueues;

    fn place(&self) -> Place {
        if self.validate_only { Place::LeaderRead } else { Place::Leader }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let v1::Topology { queues, routes, alerts } = self.topology.clone().unwrap_or_default();
        let mut problems = Problems::default();
        let mut declared = Vec::with_capacity(queues.len());
        for (place, v1::DeclaredQueue { name, settings }) in queues.into_iter().enumerate() {
            let name = problems.queue(At::Item("topology.queues", place), "name", &name);
            let at = At::Below("topology.queues", place, "settings");
            let settings = convert::new_settings(&settings.unwrap_or_default(), at, &mut problems);
            core.check_schema(settings.payload_schema.as_ref(), at, &mut problems).await?;
            declared.push(CreateQueue { name, settings: Some(settings) });
        }
        let stored = |(place, of)| route::stored(of, At::Item("topology.routes", place), &mut problems);
        let routes = routes.into_iter().enumerate().map(stored).collect();
        let stored = |(place, of)| alert::stored(of, At::Item("topology.alerts", place), &mut problems);
        let alerts = alerts.into_iter().enumerate().map(stored).collect();
        problems.check()?;
        let (prune, only_first, prefix) = (self.prune, self.only_first, self.prefix.clone());
        let apply = ApplyTopology { queues: declared, routes, alerts, prune, prefix, only_first };
        let (differences, revision) = if self.validate_only {
            let (compared, revision) = core.read(false, call, |machine| machine.compare_topology(&apply)).await?;
            (compared?, revision)
        } else {
            match core.propose(Lane::Settle, Op::ApplyTopology(apply), call).await? {
                (Reply::Topology(differences), revision) => (differences, revision),
                _ => return Err(Refusal::Internal("unexpected state machine reply to a topology")),
            }
        };
        let differences = differences.into_iter().map(shown).collect();
        Ok(v1::ApplyTopologyResponse { differences, revision: revision.0 })
    }
}

fn shown(difference: Difference) -> v1::Difference {
    let of = match difference {
        Difference::Queue { name, before, after } => Of::Queue(v1::QueueDifference {
            name: name.to_string(),
            before: before.as_ref().map(convert::settings),
            after: after.as_ref().map(convert::settings),
        }),
        Difference::Route { name, before, after } => Of::Route(v1::RouteDifference {
            name: name.to_string(),
            before: before.map(route::shown),
            after: after.map(route::shown),
        }),
        Difference::Alert { name, before, after } => Of::Alert(v1::AlertDifference {
            name: name.to_string(),
            before: before.map(alert::shown),
            after: after.map(alert::shown),
        }),
    };
    v1::Difference { of: Some(of) }
}
