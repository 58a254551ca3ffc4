//! Backups and standbys, as a user makes them. A promoted standby must have the content of the newest backup.

use super::WAIT_MAX;
use super::backup_objects::parse;
use super::objects::Objects;
use crate::blocks::Blocks;
use crate::data::volume::HostVolume;
use crate::holding::Shared;
use crate::replication::users::spec;
use crate::replication::volume::node_number;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_crds::backup::BackupPhase;
use basalt_crds::restore::RestoreStatus;
use basalt_model::{Snapshot, VolumeName, VolumeSpec, VolumeState};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const TARGET: &str = "store";

/// Expectations of users about their backups.
#[derive(Default)]
pub(super) struct Expected {
    /// Newest backup of each volume.
    newest: BTreeMap<VolumeName, Made>,
    /// Standby, and the volume that it follows.
    standby: Option<(VolumeName, VolumeName)>,
}

struct Made {
    uid: Uuid,
    holding: Shared,
    block_bytes: u64,
    /// Volume that it is of, until its snapshot is taken.
    origin: Option<Rc<HostVolume>>,
}

impl Objects {
    /// Names a backup that is not ready.
    pub(super) fn unfinished_backup(&self) -> Option<String> {
        let mut all =
            self.backups.backups.iter().map(|backup| (&backup.metadata.name, backup.status.as_ref()));
        let open = all.find(|(_, status)| status.and_then(|status| status.phase) != Some(BackupPhase::Ready));
        open.map(|(name, status)| format!("backup {name:?} has {status:?}"))
    }

    fn standby_status(&self) -> Option<&RestoreStatus> {
        let (standby, _) = self.expected.standby.as_ref()?;
        self.volumes.get(standby.as_str())?.status.as_ref()?.restore.as_ref()
    }
}

impl World {
    /// Backs the newest volume up, and perhaps gives it a standby. Returns the feature that it has used.
    pub(super) fn back_up_somehow(&mut self) -> Result<&'static str, Violation> {
        let name = self.subject().name.clone();
        self.back_up(&name);
        if self.expected().standby.is_some() || self.random.chance(1, 3) {
            return Ok("backups");
        }
        self.work_under_faults()?;
        self.recover()?;
        let backups = &self.backup_objects().backups;
        let last = backups.iter().rfind(|backup| backup.spec.volume.as_deref() == Some(name.as_str()));
        let Some(id) = last.and_then(|backup| backup.status.as_ref()?.backup_id.clone()) else {
            return Ok("backups");
        };
        let original = &self.state.volumes()[&self.subject().id].spec;
        let standby = VolumeSpec { thin: original.thin, ..spec(1 << 20, original.replicas) };
        let standby = self.create("standby", standby);
        let restore = parse(json!({"target": TARGET, "backupId": id, "standby": true}));
        self.edit_volume(&standby, |spec| spec.restore = Some(restore));
        self.expected().standby = Some((standby, name));
        Ok("standbys")
    }

    /// Promotes the standby, if there is one, and has hosts read it.
    pub(super) fn promote_standby(&mut self) -> Result<(), Violation> {
        let Some((standby, original)) = self.expected().standby.clone() else { return Ok(()) };
        if self.has_checksums && self.random.chance(1, 3) {
            self.rot_standby()?;
        }
        if self.random.chance(2, 3) {
            self.work()?;
            self.back_up(&original);
            self.recover()?;
        }
        self.edit_volume(&standby, |spec| spec.restore.iter_mut().for_each(|it| it.standby = false));
        self.work_under_faults()?;
        self.expect(WAIT_MAX * 2, "a standby is promoted", |world| {
            let state = world.state.volume_named(&standby).map(|volume| &volume.state);
            let status = world.objects.as_ref().and_then(Objects::standby_status);
            (state != Some(&VolumeState::Online)).then(|| format!("it is {state:?} with {status:?}"))
        })?;
        self.recover()?;
        // Standbys admit the hosts a moment later than the target.
        self.pass(Duration::from_secs(1))?;
        let newest = &self.expected().newest[&original];
        let (holding, block_bytes) = (Rc::clone(&newest.holding), newest.block_bytes);
        self.users.names += 1;
        self.use_volume(standby, Some(holding));
        self.subject().hosts.block_bytes.set(block_bytes);
        self.recover()
    }

    /// Deletes all Backups. The operator must then delete its snapshots by itself.
    pub(super) fn delete_backups(&mut self) -> Result<(), Violation> {
        *self.expected() = Expected::default();
        let now = Time(self.wall_time());
        for backup in &mut self.backup_objects().backups {
            Arc::make_mut(backup).metadata.deletion_timestamp = Some(now.clone());
        }
        self.wake_operator();
        self.expect(WAIT_MAX, "backups leave nothing behind", |world| {
            let object = world.objects.as_ref()?.backups.backups.first().map(|it| format!("{:?}", it.status));
            let mut snapshots = world.state.snapshots().values().map(|snapshot| snapshot.name.to_string());
            object.or_else(|| {
                snapshots.find(|name| name.starts_with("backup-") || name.starts_with("restore-"))
            })
        })?;
        self.backup_objects().targets.clear();
        Ok(())
    }

    /// Tells oracles of the snapshots that backups have taken.
    pub(in crate::replication) fn follow_backups(&mut self) {
        for made in self.objects.iter_mut().flat_map(|objects| objects.expected.newest.values_mut()) {
            let name = format!("backup-{}", made.uid).parse().expect("a valid name");
            let taken = self.state.snapshot_named(&name).is_some_and(|it| it.state == VolumeState::Online);
            if let Some(origin) = made.origin.take_if(|_| taken) {
                origin.tell(|oracle| oracle.snapshot_reported(&made.holding));
            }
        }
    }

    fn back_up(&mut self, volume: &VolumeName) {
        let known = self.volumes.iter().find(|known| known.name == *volume).expect("the volume is in use");
        let hosts = Rc::clone(&known.hosts);
        let Some(holding) = hosts.volume.tell(Blocks::snapshot_ordered) else { return };
        let (name, uid) = (self.users.name("backup"), Uuid::from_u128(self.random.next_u64().into()));
        let objects = self.backup_objects();
        if objects.targets.is_empty() {
            let metadata = json!({"name": TARGET, "uid": TARGET, "generation": 1});
            let spec = json!({"url": "s3://bucket", "keySecret": "key"});
            objects.targets.push(Arc::new(parse(json!({"metadata": metadata, "spec": spec}))));
        }
        let metadata = json!({"name": name, "uid": uid.to_string(), "generation": 1});
        let spec = json!({"target": TARGET, "volume": volume.as_str()});
        objects.backups.push(Arc::new(parse(json!({"metadata": metadata, "spec": spec}))));
        let (block_bytes, origin) = (hosts.block_bytes.get(), Some(Rc::clone(&hosts.volume)));
        self.expected().newest.insert(volume.clone(), Made { uid, holding, block_bytes, origin });
        self.wake_operator();
    }

    /// Damages a block of the standby's data. A scrub may find that before the promotion.
    fn rot_standby(&mut self) -> Result<(), Violation> {
        self.expect(WAIT_MAX, "a standby gets its data", |world| {
            let status = world.objects.as_ref().and_then(Objects::standby_status);
            world.standby_data().is_none().then(|| format!("it has {status:?}"))
        })?;
        let Some(import) = self.standby_data() else { return Ok(()) };
        let (id, node) = (import.id, node_number(&import.placement.node));
        self.rot_snapshot(id, node)
    }

    /// Returns true if a snapshot that has vanished was the standby's data, and nothing has taken its place.
    pub(super) fn is_lost_import(&self, gone: &Snapshot) -> bool {
        let status = self.objects.as_ref().and_then(Objects::standby_status);
        status.is_some_and(|status| status.snapshot.as_deref() == Some(gone.name.as_str()))
            && self.state.snapshot_named(&gone.name).is_none()
    }

    fn standby_data(&self) -> Option<&Snapshot> {
        let status = self.objects.as_ref()?.standby_status().filter(|status| status.fetching.is_none())?;
        self.state
            .snapshot_named(&status.snapshot.as_ref()?.parse().ok()?)
            .filter(|import| import.is_usable())
    }

    fn expected(&mut self) -> &mut Expected {
        &mut self.objects_mut().expected
    }
}
