//! Dispatcher of node calls (docs/internals/node-calls.md). Each call is a task of its session.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{Agent, SnapshotAccess};
use basalt_calls::{Answer, Call, Failure, FailureKind, HoldCall, HoldState};
use basalt_proto::node::{NodeAnswer, NodeCall};
use basalt_reactor::Handle;
use tokio::sync::{mpsc, oneshot};

use crate::mover::{Mover, Tasks};

/// Time after which a call fails. The leader waits a second longer, and bounds the number of calls.
const CALL_MAX: Duration = Duration::from_secs(9);
/// Longest answer that the leader relays. A longer one becomes a failure.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Hold calls on their way to the reactor. Further ones wait.
const HOLDS_MAX: usize = 16;
const UNKNOWN_CALL: &str = "the daemon does not know this call: upgrade it";

type HoldRequest = (HoldCall, oneshot::Sender<HoldState>);

/// Handlers of all calls. They outlast sessions.
pub(crate) struct Calls {
    mover: Mover,
    snapshots: SnapshotAccess,
    holds: mpsc::Sender<HoldRequest>,
}

impl Calls {
    /// Connects the handlers to the agent. Runs on the agent's reactor.
    pub(crate) fn start(handle: &Handle, agent: &Agent, backup_folder: Option<PathBuf>) -> Arc<Self> {
        let (holds, requests) = mpsc::channel(HOLDS_MAX);
        drop(handle.spawn(answer_holds(agent.clone(), requests)));
        let tasks = Tasks { snapshots: agent.snapshot_access(), folder: backup_folder };
        Arc::new(Self { mover: Mover::new(Arc::new(tasks)), snapshots: agent.snapshot_access(), holds })
    }

    /// Answers one call.
    pub(crate) async fn answer(self: Arc<Self>, call: NodeCall) -> NodeAnswer {
        let answer = match serde_json::from_slice(&call.call) {
            Ok(call) => tokio::time::timeout(CALL_MAX, self.dispatch(call))
                .await
                .unwrap_or_else(|_| failed(FailureKind::Unavailable, "the daemon has not answered in time")),
            // The parser's message may quote a secret.
            Err(_) => failed(FailureKind::Unsupported, UNKNOWN_CALL),
        };
        let encode = |answer: &Answer| serde_json::to_vec(answer).expect("all keys of an answer are strings");
        let mut answer = encode(&answer);
        if answer.len() > ANSWER_BYTES_MAX {
            answer = encode(&failed(FailureKind::Invalid, "the answer is longer than 1 MiB"));
        }
        NodeAnswer { id: call.id, answer }
    }

    async fn dispatch(&self, call: Call) -> Answer {
        match call {
            Call::Job(job) => Answer::Job(Box::new(self.mover.ask(&job).await)),
            Call::Cancel(name) => {
                self.mover.cancel(&name).await;
                Answer::Done
            }
            Call::Changes(call) => basalt_mover::changes(&self.snapshots, &call)
                .await
                .map_or_else(Answer::Failed, Answer::Changes),
            Call::Hold(call) => Answer::Hold(self.hold(call).await.unwrap_or(HoldState::Broken)),
            _ => failed(FailureKind::Unsupported, UNKNOWN_CALL),
        }
    }

    /// Returns `None` while the daemon ends.
    async fn hold(&self, call: HoldCall) -> Option<HoldState> {
        let (reply, state) = oneshot::channel();
        self.holds.send((call, reply)).await.ok()?;
        state.await.ok()
    }
}

async fn answer_holds(agent: Agent, mut requests: mpsc::Receiver<HoldRequest>) {
    while let Some((call, reply)) = requests.recv().await {
        let hold = match call {
            HoldCall::Begin { token, volumes } => agent.hold_writes(&token, &volumes),
            HoldCall::End { token } => agent.resume_writes(&token),
        };
        if reply.send(hold.map_or(HoldState::Broken, HoldState::Intact)).is_err() {
            tracing::debug!("the session ended during a hold call");
        }
    }
}

fn failed(kind: FailureKind, message: &str) -> Answer {
    Answer::Failed(Failure::new(kind, message))
}
