//! The stream to the cluster: attaching, and what comes in.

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
use crate::doubt::DOUBT;
use crate::nodes::Node;
use crate::{Client, Error, stream};

const METHOD: &str = "/wharf.v1.WorkerService/Work";
const WELCOME: Duration = Duration::from_millis(limits::CLIENT_WELCOME_MS);

/// A stream, or the attempt to get one.
pub(super) enum Link {
    Down(BoxFuture<'static, Result<Box<Attached>, Error>>),
    Up(Box<Up>),
}

/// What a stream is opened with.
#[derive(Clone)]
pub(super) struct Greeting {
    pub hello: Hello,
    pub received_fence: u64,
    /// Settlements in one of its messages, at most.
    pub batch: usize,
}

/// What an attempt brings when it succeeds.
pub(super) type Attached = (Box<Up>, Welcome);

/// An attached stream.
pub(super) struct Up {
    pub node: Node,
    pub requests: mpsc::Sender<Written>,
    pub heard: Instant,
    /// What was heard then was work, or an answer to some: if silence follows, it is asked about at once.
    busy: bool,
    /// When a ping is due for that, beside the regular ones.
    pub probe_at: Option<Instant>,
    /// How much longer the leader of a large fleet may be silent. See `spread`.
    pub patience: Duration,
    responses: Incoming<WorkResponse>,
    /// How much of the next response had arrived when that was last checked.
    partial_bytes: usize,
}

impl Up {
    fn hear(&mut self, busy: bool) {
        let busy = busy && self.patience.is_zero();
        (self.heard, self.busy) = (Instant::now(), busy);
        self.probe_at = busy.then(|| self.heard + DOUBT);
    }

    /// Counts part of a large response as a sign of life.
    pub fn note_progress(&mut self) {
        let partial = self.responses.partial_bytes();
        if std::mem::replace(&mut self.partial_bytes, partial) != partial && partial > 0 {
            self.hear(false);
        }
    }

    /// When even the answer to a ping is late.
    pub fn doubted_at(&self) -> Instant {
        let ping = if self.busy { DOUBT } else { Duration::from_millis(limits::CLIENT_PING_EVERY_MS) };
        // The largest fleets never ask the other nodes: their connections time out first.
        self.heard + ping + DOUBT + 3 * self.patience
    }
}

/// What a link brings.
pub(super) enum News {
    Attached(Result<Box<Attached>, Error>),
    Response(Box<Response>),
    /// The cluster ended the stream in good order: the session was closed.
    Ended,
    Broken(Error),
}

impl Link {
    /// Begins to attach, after a pause. `patience` is zero unless the fleet is large.
    pub fn attach(client: &Client, pause: Duration, patience: Duration, greeting: Greeting) -> Self {
        let client = client.clone();
        Self::Down(Box::pin(async move {
            sleep(pause).await;
            let can_wait = !patience.is_zero() && greeting.hello.held.is_empty() && client.security().uses_tls();
            let attempt = attach(&client, greeting, patience);
            if can_wait { in_turn(attempt).await } else { attempt.await }.map(Box::new)
        }))
    }

    /// The next thing that happens. Cancel safe.
    pub async fn next(&mut self) -> News {
        match self {
            Self::Down(attaching) => News::Attached(attaching.await),
            Self::Up(up) => loop {
                match up.responses.next().await {
                    Some(Ok(WorkResponse { response: Some(response), .. })) => {
                        up.hear(matches!(response, Response::Deliver(_) | Response::Settled(_)));
                        return News::Response(Box::new(response));
                    }
                    // A kind of message that this SDK does not know yet.
                    Some(Ok(_)) => up.hear(false),
                    Some(Err(status)) => return News::Broken(Error::from_status(&status)),
                    None => return News::Ended,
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

/// One try: at the node that is preferred now, and then at the leader if that names another.
async fn attach(client: &Client, greeting: Greeting, patience: Duration) -> Result<Attached, Error> {
    if !patience.is_zero() && client.nodes.seeks_leader() {
        // This costs the cluster much less than a session that is opened through a follower first.
        let node = client.nodes.pick().await?;
        let status =
            client.status_of(&node.addr, WELCOME + 3 * patience).await.inspect_err(|_| client.nodes.lost(&node))?;
        client.nodes.led_by(&status.leader_client_addr);
    }
    let (up, welcome) = attach_once(client, greeting.clone(), patience).await?;
    if client.nodes.better_than(&up.node) {
        // Through a follower each message makes a hop. What came on its stream is sent again.
        drop(up);
        return attach_once(client, greeting, patience).await;
    }
    Ok((up, welcome))
}

/// Connect, Hello, Welcome.
async fn attach_once(client: &Client, greeting: Greeting, patience: Duration) -> Result<Attached, Error> {
    let node = client.nodes.pick().await?;
    // Opening a session takes a commit, which may be slow. A node that has begun its response is alive.
    let bound = Duration::from_millis(limits::COMMIT_DEADLINE_MS);
    let greeted = timeout(bound, greet(client, node.clone(), greeting, WELCOME + 3 * patience));
    let greeted = if patience.is_zero() { client.unless_deposed(&node, greeted).await? } else { greeted.await };
    match greeted {
        Ok(Ok(attached)) => Ok(attached),
        Ok(Err(error)) => {
            client.complain(&node, &error);
            Err(error)
        }
        Err(_) => {
            client.nodes.lost(&node);
            Err(Error::deadline(format!("{} did not accept the worker within {bound:?}", node.addr)))
        }
    }
}

async fn greet(client: &Client, node: Node, greeting: Greeting, headers_within: Duration) -> Result<Attached, Error> {
    let Greeting { hello, received_fence, batch } = greeting;
    let (requests, receiver) = stream::queue(batch);
    // The Hello goes ahead: the node reads it before it answers with headers. Silence it minds only of who has pinged.
    for request in [Request::Hello(hello), Request::Ping(Ping {})] {
        let first = Written::of(&WorkRequest { received_fence, request: Some(request) });
        requests.try_send(first).map_err(|_| Error::unreachable("the new stream's send buffer is full"))?;
    }
    let refused = |status: &Status| Error::from_status(status);
    let Ok(answer) =
        timeout(headers_within, stream::open::<WorkResponse>(node.channel.clone(), METHOD, receiver)).await
    else {
        client.nodes.lost(&node);
        return Err(Error::deadline(format!("{} did not accept the worker within {headers_within:?}", node.addr)));
    };
    let answer = match answer {
        Ok(answer) => answer,
        Err(status) => {
            let error = refused(&status);
            client.complain(&node, &error);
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
            client.complain(&node, &error);
            client.nodes.learn(status.metadata());
            return Err(error);
        }
        None => {
            client.nodes.elsewhere(&node);
            return Err(Error::unreachable(format_args!("{} closed the stream before sending Welcome", node.addr)));
        }
    };
    match first {
        Some(Response::Welcome(welcome)) => Ok((
            Box::new(Up {
                node,
                requests,
                responses,
                heard: Instant::now(),
                busy: false,
                probe_at: None,
                patience: Duration::ZERO,
                partial_bytes: 0,
            }),
            welcome,
        )),
        Some(Response::Goaway(goaway)) => {
            client.nodes.elsewhere(&node);
            client.nodes.led_by(&goaway.leader);
            Err(Error::unreachable(format_args!("{} is not accepting workers: {}", node.addr, goaway.reason)))
        }
        _ => {
            client.nodes.elsewhere(&node);
            Err(Error::unreachable(format_args!("{} sent an unexpected response to Hello", node.addr)))
        }
    }
}

impl Up {
    pub fn addr(&self) -> Arc<str> {
        self.node.addr.clone()
    }
}
