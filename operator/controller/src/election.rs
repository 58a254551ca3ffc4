//! One operator acts at a time: leader election on a `Lease` of `coordination.k8s.io`.
//!
//! The process that wrote the lease last holds it, guarded by its resource version. A candidate takes it over
//! when it has seen the same version for a whole lease duration on its own clock: clocks are compared with
//! nothing but themselves. The holder renews at a quarter of the duration and stops acting at three quarters,
//! counted from before the renewal was sent; so it has stopped when a candidate may begin, as long as clock
//! rates differ by less than a quarter.
//!
//! A holder that has missed its deadline has a *lapse*: it takes no action, and goes on renewing. If the
//! lease is still its own, nobody else has led, so it resumes with its caches. Listing everything again would
//! add to the load of an apiserver that is slow already.
//!
//! The lease also reveals that the apiserver was emptied or restored from a backup: the holder finds it
//! missing, or at another version than it wrote. A watch would not notice, and would wait at a resource
//! version that the apiserver has not reached.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::leadership::Leadership;

/// Longest lapse, in durations of the lease. After a longer one, the apiserver may have been restored from a
/// backup that has the lease as it was written last, and lacks later objects.
const LAPSE_DURATIONS_MAX: u32 = 4;

/// Settings of the election: the lease, and the candidate's name.
#[derive(Clone, Debug)]
pub struct ElectionConfig {
    /// Namespace of the lease.
    pub namespace: String,
    /// Name of the lease.
    pub name: String,
    /// Identity of this process among the candidates; no two may have the same.
    pub identity: String,
    /// Time after its last renewal from which on a holder counts as gone. Whole seconds, at least 4.
    pub duration: Duration,
}

/// One process's part in the election.
pub struct Election {
    config: ElectionConfig,
    api: Api<Lease>,
    leadership: Leadership,
    watched: ObservedLease,
    /// Shared with the task that renews.
    writes: Arc<Mutex<Writes>>,
}

/// The holder's last writes of the lease. Nobody else writes it while it is held.
#[derive(Debug, Default)]
struct Writes {
    /// Version of the last write that was answered.
    newest: u64,
    /// Renewal times of the later writes, in microseconds. Any of them may have been stored.
    unanswered: Vec<i64>,
}

impl Writes {
    fn include(&self, lease: &Lease) -> bool {
        version(lease) == self.newest || renewed_at(lease).is_some_and(|at| self.unanswered.contains(&at))
    }
}

/// Reason why a process does not hold the lease any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// Another process has it.
    Taken,
    /// The lease could not be renewed for too long.
    Expired,
    /// The lease is gone, or not as it was written last: nothing that was seen of the apiserver before is to
    /// be believed.
    Forgotten,
}

/// Permission of a candidate to take the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// Nobody holds the lease, or its holder is gone.
    Take,
    /// Another process holds the lease.
    Wait,
}

/// Version of the lease that was seen last, and since when, on our clock.
#[derive(Debug, Default)]
struct ObservedLease {
    version: Option<String>,
    since: Option<Instant>,
}

impl ObservedLease {
    fn turn(&mut self, lease: &Lease, identity: &str, now: Instant) -> Turn {
        let spec = lease.spec.as_ref();
        let holder = spec.and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default();
        if holder.is_empty() || holder == identity {
            return Turn::Take;
        }
        if self.version != lease.metadata.resource_version || self.since.is_none() {
            self.version.clone_from(&lease.metadata.resource_version);
            self.since = Some(now);
        }
        let seconds = spec.and_then(|spec| spec.lease_duration_seconds).unwrap_or_default();
        let duration = Duration::from_secs(u64::try_from(seconds).unwrap_or_default());
        let unchanged = self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        if unchanged >= duration { Turn::Take } else { Turn::Wait }
    }
}

impl Election {
    /// A candidate. Its lease extends and revokes `leadership`.
    #[must_use]
    pub fn new(client: Client, config: ElectionConfig, leadership: Leadership) -> Self {
        let api = Api::namespaced(client, &config.namespace);
        Self { config, api, leadership, watched: ObservedLease::default(), writes: Arc::default() }
    }

    /// Tries once to get the lease. Returns true when this process leads.
    ///
    /// # Errors
    /// When the apiserver does not answer.
    pub async fn try_acquire(&mut self) -> Result<bool, kube::Error> {
        let started = Instant::now();
        *self.writes() = Writes::default();
        let written = match self.api.get_opt(&self.config.name).await? {
            None => self.api.create(&PostParams::default(), &self.mine(None)).await,
            // The holder may have written this version while the read was under way.
            Some(lease) => match self.watched.turn(&lease, &self.config.identity, Instant::now()) {
                Turn::Wait => return Ok(false),
                Turn::Take => self.replace(&self.mine(Some(&lease))).await,
            },
        };
        self.written(started, written)
    }

    /// Renews the lease until it is lost. The leadership rests during each lapse, and `lapsed` is told when
    /// one begins and ends.
    ///
    /// The renewals have a task of their own, so that busy loops in the caller's task cannot delay them.
    /// Dropping the future ends that task.
    pub async fn keep(&mut self, lapsed: impl Fn(bool)) -> Lost {
        let holder = Self {
            config: self.config.clone(),
            api: self.api.clone(),
            leadership: self.leadership.clone(),
            watched: ObservedLease::default(),
            writes: Arc::clone(&self.writes),
        };
        let mut task = JoinSet::new();
        task.spawn(holder.renew_until_lost());
        let lapses = async {
            loop {
                self.leadership.ended().await;
                lapsed(true);
                self.leadership.begun().await;
                lapsed(false);
            }
        };
        tokio::select! {
            biased;
            ended = task.join_next() => ended.and_then(Result::ok).unwrap_or(Lost::Expired),
            lost = lapses => lost,
        }
    }

    async fn renew_until_lost(self) -> Lost {
        let duration = self.config.duration;
        let mut ticks = tokio::time::interval(duration / 4);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        ticks.tick().await;
        let mut end = Instant::now();
        let lost = loop {
            end = self.leadership.deadline().unwrap_or(end);
            ticks.tick().await;
            if end.elapsed() > duration * LAPSE_DURATIONS_MAX {
                break Lost::Expired;
            }
            // A later answer would extend nothing.
            match tokio::time::timeout(duration * 3 / 4, self.renew()).await {
                Ok(Ok(None)) => (),
                Ok(Ok(Some(why))) => break why,
                Ok(Err(error)) => tracing::warn!(%error, "the lease was not renewed; will try again"),
                Err(_) => tracing::warn!("the lease could not be renewed in time; will try again"),
            }
        };
        self.leadership.revoke();
        lost
    }

    /// Gives the lease up, so that the next candidate need not wait.
    ///
    /// # Errors
    /// When the apiserver does not answer; the lease expires by itself then.
    pub async fn release(&mut self) -> Result<(), kube::Error> {
        self.leadership.revoke();
        let Some(lease) = self.api.get_opt(&self.config.name).await? else { return Ok(()) };
        if holder(&lease) != Some(&self.config.identity) {
            return Ok(());
        }
        let mut free = self.mine(Some(&lease));
        if let Some(spec) = &mut free.spec {
            spec.holder_identity = Some(String::new());
        }
        self.replace(&free).await.map(|_| ())
    }

    async fn renew(&self) -> Result<Option<Lost>, kube::Error> {
        let started = Instant::now();
        let Some(lease) = self.api.get_opt(&self.config.name).await? else {
            return Ok(Some(Lost::Forgotten));
        };
        if holder(&lease) != Some(&self.config.identity) {
            return Ok(Some(Lost::Taken));
        }
        if !self.writes().include(&lease) {
            return Ok(Some(Lost::Forgotten));
        }
        let renewed = self.mine(Some(&lease));
        self.writes().unanswered.extend(renewed_at(&renewed));
        // A conflict may come from an earlier write of ours. The next read shows whose it was.
        self.written(started, Ok(self.replace(&renewed).await?)).map(|_| None)
    }

    fn writes(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn replace(&self, lease: &Lease) -> Result<Lease, kube::Error> {
        self.api.replace(&self.config.name, &PostParams::default(), lease).await
    }

    fn written(&self, started: Instant, written: Result<Lease, kube::Error>) -> Result<bool, kube::Error> {
        match written {
            Ok(lease) => {
                *self.writes() = Writes { newest: version(&lease), unanswered: Vec::new() };
                self.leadership.extend(started + self.config.duration * 3 / 4);
                Ok(true)
            }
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The lease as we write it, on top of what is there.
    fn mine(&self, present: Option<&Lease>) -> Lease {
        let before = present.and_then(|lease| lease.spec.as_ref());
        let ours = present.is_some_and(|lease| holder(lease) == Some(&self.config.identity));
        let now = MicroTime(Timestamp::now());
        let transitions = before.and_then(|spec| spec.lease_transitions).unwrap_or_default();
        let changes_hands = present.is_some() && !ours;
        Lease {
            metadata: ObjectMeta {
                name: Some(self.config.name.clone()),
                namespace: Some(self.config.namespace.clone()),
                labels: Some([(basalt_problems::LEASE_LABEL.to_owned(), "true".to_owned())].into()),
                resource_version: present.and_then(ResourceExt::resource_version),
                uid: present.and_then(ResourceExt::uid),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.config.identity.clone()),
                lease_duration_seconds: Some(
                    i32::try_from(self.config.duration.as_secs()).unwrap_or(i32::MAX),
                ),
                acquire_time: before
                    .and_then(|spec| spec.acquire_time.clone())
                    .filter(|_| ours)
                    .or_else(|| Some(now.clone())),
                renew_time: Some(now),
                lease_transitions: Some(transitions.saturating_add(i32::from(changes_hands))),
                ..LeaseSpec::default()
            }),
        }
    }
}

/// Versions of one object are numbers that grow (KEP-5504); of another form they tell nothing.
fn version(lease: &Lease) -> u64 {
    lease.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or_default()
}

fn renewed_at(lease: &Lease) -> Option<i64> {
    Some(lease.spec.as_ref()?.renew_time.as_ref()?.0.as_microsecond())
}

fn holder(lease: &Lease) -> Option<&String> {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(holder: &str, version: &str) -> Lease {
        Lease {
            metadata: ObjectMeta { resource_version: Some(version.to_owned()), ..ObjectMeta::default() },
            spec: Some(LeaseSpec {
                holder_identity: Some(holder.to_owned()),
                lease_duration_seconds: Some(8),
                ..LeaseSpec::default()
            }),
        }
    }

    #[test]
    fn a_lease_is_taken_when_it_is_free_ours_or_stale_and_not_before() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut watched = ObservedLease::default();
        assert_eq!(watched.turn(&lease("", "1"), "me", start), Turn::Take);
        assert_eq!(watched.turn(&lease("me", "1"), "me", start), Turn::Take);
        assert_eq!(watched.turn(&lease("other", "1"), "me", start), Turn::Wait);
        assert_eq!(watched.turn(&lease("other", "1"), "me", after(7)), Turn::Wait);
        assert_eq!(watched.turn(&lease("other", "2"), "me", after(8)), Turn::Wait);
        assert_eq!(watched.turn(&lease("other", "2"), "me", after(15)), Turn::Wait);
        assert_eq!(watched.turn(&lease("other", "2"), "me", after(16)), Turn::Take);
    }
}
