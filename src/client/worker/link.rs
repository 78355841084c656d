//! A worker's stream to the cluster: the Hello and Welcome handshake, and receiving responses.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::v1::work_request::Request;
use wharf_base::proto::v1::work_response::Response;
use wharf_base::proto::v1::{Hello, Ping, Welcome, WorkRequest, WorkResponse};
use wharf_base::proto::write::Written;
use wharf_base::types::limits;

use super::spread::in_turn;
use crate::nodes::Node;
use crate::probe::PROBE_AFTER;
use crate::{Client, Error, stream};

const METHOD: &str = "/wharf.v1.WorkerService/Work";
const WELCOME: Duration = Duration::from_millis(limits::CLIENT_WELCOME_MS);

/// A connected stream, or an attempt to open one.
pub(super) enum Link {
    Down(BoxFuture<'static, Result<Box<Attached>, Error>>),
    Up(Box<Up>),
}

/// The parameters for opening a stream.
#[derive(Clone)]
pub(super) struct Greeting {
    pub hello: Hello,
    pub received_fence: u64,
    /// Maximum number of settlements per message.
    pub batch: usize,
}

/// The result of a successful attempt.
pub(super) type Attached = (Box<Up>, Welcome);

/// An attached stream.
pub(super) struct Up {
    pub node: Node,
    pub requests: mpsc::Sender<Written>,
    pub last_response: Instant,
    /// The last response was a delivery or an outcome, so silence after it triggers an early ping.
    busy: bool,
    /// When that early ping is due.
    pub probe_at: Option<Instant>,
    /// How much longer the leader of a large fleet may be silent. See `spread`.
    pub patience: Duration,
    responses: Incoming<WorkResponse>,
    /// How much of the next response had arrived when that was last checked.
    partial_bytes: usize,
}

impl Up {
    fn note_response(&mut self, busy: bool) {
        let busy = busy && self.patience.is_zero();
        (self.last_response, self.busy) = (Instant::now(), busy);
        self.probe_at = busy.then(|| self.last_response + PROBE_AFTER);
    }

    /// Counts part of a large response as a sign of life.
    pub fn note_progress(&mut self) {
        let partial = self.responses.partial_bytes();
        if std::mem::replace(&mut self.partial_bytes, partial) != partial && partial > 0 {
            self.note_response(false);
        }
    }

    /// When the response to a ping is overdue, and leader probes start.
    pub fn suspect_at(&self) -> Instant {
        let ping = if self.busy { PROBE_AFTER } else { Duration::from_millis(limits::CLIENT_PING_EVERY_MS) };
        // The largest fleets never ask the other nodes: their connections time out first.
        self.last_response + ping + PROBE_AFTER + 3 * self.patience
    }
}

pub(super) enum LinkEvent {
    Attached(Result<Box<Attached>, Error>),
    Response(Box<Response>),
    /// The cluster closed the session and ended the stream without an error.
    Ended,
    Broken(Error),
}

impl Link {
    /// Starts attaching after `pause`. `patience` is zero unless the fleet is large.
    pub fn attach(client: &Client, pause: Duration, patience: Duration, greeting: Greeting) -> Self {
        let client = client.clone();
        Self::Down(Box::pin(async move {
            sleep(pause).await;
            let can_wait = !patience.is_zero() && greeting.hello.held.is_empty() && client.security().uses_tls();
            let attempt = attach(&client, greeting, patience);
            if can_wait { in_turn(attempt).await } else { attempt.await }.map(Box::new)
        }))
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next(&mut self) -> LinkEvent {
        match self {
            Self::Down(attaching) => LinkEvent::Attached(attaching.await),
            Self::Up(up) => loop {
                match up.responses.next().await {
                    Some(Ok(WorkResponse { response: Some(response), .. })) => {
                        up.note_response(matches!(response, Response::Deliver(_) | Response::Settled(_)));
                        return LinkEvent::Response(Box::new(response));
                    }
                    // A response type from a newer server.
                    Some(Ok(_)) => up.note_response(false),
                    Some(Err(status)) => return LinkEvent::Broken(Error::from_status(&status)),
                    None => return LinkEvent::Ended,
                }
            },
        }
    }

    pub fn up(&self) -> Option<&Up> {
        match self {
            Self::Up(up) => Some(up),
            Self::Down(_) => None,
        }
    }
}

/// Attaches to the current node, and then to the leader if that is another one and answers promptly.
async fn attach(client: &Client, greeting: Greeting, patience: Duration) -> Result<Attached, Error> {
    let node = client.nodes.pick().await?;
    if !patience.is_zero() && client.nodes.seeks_leader() {
        // This costs the cluster much less than a session that is opened through a follower first.
        let status = client
            .status_of(&node.addr, WELCOME + 3 * patience)
            .await
            .inspect_err(|_| client.nodes.drop_connection(&node))?;
        client.nodes.set_leader(&status.leader_client_addr);
    }
    client.nodes.await_leader().await;
    let (up, welcome) = attach_once(client, greeting.clone(), patience).await?;
    client.nodes.await_leader().await;
    if client.nodes.other_leads(&up.node) {
        // A follower adds a hop to each message. Deliveries on the dropped stream are sent again.
        drop(up);
        return attach_once(client, greeting, patience).await;
    }
    Ok((up, welcome))
}

/// Connects, sends a Hello and waits for the Welcome.
async fn attach_once(client: &Client, greeting: Greeting, patience: Duration) -> Result<Attached, Error> {
    let node = client.nodes.pick_for_long_call().await?;
    // Opening a session takes a commit, which may be slow. A node that has begun its response is alive.
    let bound = Duration::from_millis(limits::COMMIT_DEADLINE_MS);
    let greeted = timeout(bound, greet(client, node.clone(), greeting, WELCOME + 3 * patience));
    let greeted = if patience.is_zero() { client.unless_deposed(&node, greeted).await? } else { greeted.await };
    match greeted {
        Ok(Ok(attached)) => Ok(attached),
        Ok(Err(error)) => {
            client.report_error(&node, &error);
            Err(error)
        }
        Err(_) => {
            client.nodes.drop_connection(&node);
            Err(Error::deadline(format!("{} did not accept the worker within {bound:?}", node.addr)))
        }
    }
}

async fn greet(client: &Client, node: Node, greeting: Greeting, headers_within: Duration) -> Result<Attached, Error> {
    let Greeting { hello, received_fence, batch } = greeting;
    let (requests, receiver) = stream::queue(batch);
    // The node reads the Hello before it sends response headers. It detects silence only after a first ping.
    for request in [Request::Hello(hello), Request::Ping(Ping {})] {
        let first = Written::of(&WorkRequest { received_fence, request: Some(request) });
        requests.try_send(first).map_err(|_| Error::unreachable("the new stream's send buffer is full"))?;
    }
    let refused = |status: &Status| Error::from_status(status);
    let Ok(answer) =
        timeout(headers_within, stream::open::<WorkResponse>(node.channel.clone(), METHOD, receiver)).await
    else {
        client.nodes.pass_over(&node);
        return Err(Error::deadline(format!("{} did not accept the worker within {headers_within:?}", node.addr)));
    };
    let answer = match answer {
        Ok(answer) => answer,
        Err(status) => {
            let error = refused(&status);
            client.report_error(&node, &error);
            client.nodes.learn(status.metadata());
            return Err(error);
        }
    };
    client.nodes.learn(answer.metadata());
    let mut responses = answer.into_inner();
    let first = match responses.next().await {
        Some(Ok(first)) => first.response,
        Some(Err(status)) => {
            let error = refused(&status);
            client.report_error(&node, &error);
            client.nodes.learn(status.metadata());
            return Err(error);
        }
        None => {
            client.nodes.leave(&node);
            return Err(Error::unreachable(format_args!("{} closed the stream before sending Welcome", node.addr)));
        }
    };
    match first {
        Some(Response::Welcome(welcome)) => Ok((
            Box::new(Up {
                node,
                requests,
                responses,
                last_response: Instant::now(),
                busy: false,
                probe_at: None,
                patience: Duration::ZERO,
                partial_bytes: 0,
            }),
            welcome,
        )),
        Some(Response::Goaway(goaway)) => {
            client.nodes.leave(&node);
            client.nodes.set_leader(&goaway.leader);
            Err(Error::unreachable(format_args!("{} is not accepting workers: {}", node.addr, goaway.reason)))
        }
        _ => {
            client.nodes.leave(&node);
            Err(Error::unreachable(format_args!("{} sent an unexpected response to Hello", node.addr)))
        }
    }
}

impl Up {
    pub fn addr(&self) -> Arc<str> {
        self.node.addr.clone()
    }
}
