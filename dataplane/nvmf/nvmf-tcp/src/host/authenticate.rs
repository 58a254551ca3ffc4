//! The host's commands of DH-HMAC-CHAP (docs/internals/authentication.md).

use std::sync::Arc;

use basalt_dma::Buffer;
use basalt_nvme_wire::{Cqe, Status};
use basalt_nvmf_auth::{
    AUTHENTICATION_REQUESTED, AuthCommand, AuthError, AwaitingChallenge, Entropy, HostFailure,
    MESSAGE_BYTES_MAX, Parties,
};
use basalt_nvmf_host::{BringupError, Command, Data, HostOptions};
use basalt_reactor::{Handle, Lane};

use super::admin::AsyncQueue;
use super::controller::run;

/// Authenticates a queue if the completion of its Connect asks for it. A host with a controller secret always
/// does, or any controller could skip its proof.
pub(super) async fn after_connect(
    queue: &AsyncQueue,
    options: &HostOptions,
    connected: &Cqe,
) -> Result<(), BringupError> {
    if connected.dw0.get() & AUTHENTICATION_REQUESTED != 0 {
        return authenticate(queue, options).await;
    }
    if options.credentials.as_ref().is_none_or(|credentials| credentials.controller_secret.is_none()) {
        return Ok(());
    }
    authenticate(queue, options).await.map_err(|error| match error {
        BringupError::Refused { status, .. } if status.bare() != Status::INTERNAL_PATH_ERROR => {
            AuthError::NotOffered.into()
        }
        other => other,
    })
}

/// Runs one transaction.
pub(super) async fn authenticate(queue: &AsyncQueue, options: &HostOptions) -> Result<(), BringupError> {
    let handle: &Handle = queue.handle();
    let credentials = Arc::clone(options.credentials.as_ref().ok_or(AuthError::Required)?);
    let is_slow = credentials.may_exponentiate();
    let parties = Parties { host: options.host.clone(), subsystem: options.subsystem.clone(), credentials };
    let (state, negotiate) =
        AwaitingChallenge::negotiate(parties, Entropy::draw(|bytes| handle.fill_secret(bytes)));
    let carrier = Carrier { queue, options };
    carrier.send(negotiate).await?;
    let challenge = carrier.receive().await?;
    let replied = if is_slow {
        let work = handle.offload(Lane::Known, move || state.reply(&challenge));
        handle
            .timeout(options.command_timeout, work.ok_or(AuthError::Overloaded)?)
            .await
            .ok_or(AuthError::TimedOut)?
    } else {
        state.reply(&challenge)
    };
    let (state, reply) = carrier.or_refuse(replied).await?;
    carrier.send(reply).await?;
    match carrier.or_refuse(state.finish(&carrier.receive().await?)).await? {
        Some(success) => carrier.send(success).await,
        None => Ok(()),
    }
}

/// Queue that carries the messages.
struct Carrier<'a> {
    queue: &'a AsyncQueue,
    options: &'a HostOptions,
}

impl Carrier<'_> {
    async fn send(&self, message: Vec<u8>) -> Result<(), BringupError> {
        let sqe = AuthCommand::Send { length: u32::try_from(message.len()).unwrap_or(u32::MAX) }.emit();
        self.run("Authentication Send", Command { sqe, data: Data::Bytes(message) }).await.map(drop)
    }

    async fn receive(&self) -> Result<Vec<u8>, BringupError> {
        let sqe = AuthCommand::Receive { length: MESSAGE_BYTES_MAX }.emit();
        let data = Data::ToHost(Buffer::zeroed(MESSAGE_BYTES_MAX as usize));
        self.run("Authentication Receive", Command { sqe, data }).await
    }

    async fn run(&self, step: &'static str, command: Command) -> Result<Vec<u8>, BringupError> {
        let (cqe, data) = run(self.queue, command, self.options.command_timeout).await?;
        let status = cqe.status();
        if status.is_success() { Ok(data) } else { Err(BringupError::Refused { step, status }) }
    }

    /// Tells the controller of a step that has failed here.
    async fn or_refuse<T>(&self, step: Result<T, HostFailure>) -> Result<T, BringupError> {
        let HostFailure { error, message } = match step {
            Ok(next) => return Ok(next),
            Err(failure) => failure,
        };
        if let Some(message) = message
            && let Err(unsent) = self.send(message).await
        {
            tracing::debug!(%unsent, "the controller did not take the reason of a failed authentication");
        }
        Err(error.into())
    }
}
