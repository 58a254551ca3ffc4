//! Seeded scenario: concurrent calls against a model, then a power failure at every event of the device.
//! Each crash state must equal the model after some change, no older than the last sync. The next round
//! begins from one of these states.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::{Random, SeededRandom};
use basalt_device_mem::{Crashes, Recording, RecordingDevice};
use basalt_files::{File, FileId, Files, FilesError, Kind};
use basalt_reactor::Handle;

use crate::erratic::{Erratic, Flaw};
use crate::support::run;
use crate::{ROOT, fresh, get, image, open};

const FOLDERS: [FileId; 2] = [ROOT, FileId(2)];

type Name = (FileId, [u8; 1]);
/// Name and data of each file.
type Snapshot = Vec<(Name, Rc<Vec<u8>>)>;

#[derive(Default)]
struct Model {
    names: BTreeMap<Name, FileId>,
    data: BTreeMap<FileId, Rc<Vec<u8>>>,
    /// State after each change, with the number of device events before it.
    history: Vec<(usize, Snapshot)>,
    /// Number of device events at the end of each sync, and the index of the state that it covered.
    syncs: Vec<(usize, usize)>,
}

impl Model {
    async fn load(handle: &Handle, device: Arc<dyn BlockDevice>) -> Result<Self, FilesError> {
        let (files, mut model) = (open(handle, device).await?, Self::default());
        for folder in FOLDERS {
            for (name, entry) in files.list(folder)?.iter().filter(|(_, entry)| entry.kind == Kind::File) {
                model.names.insert((folder, [name[0]]), entry.id);
                model.data.insert(entry.id, get(&files, folder, name).await.into());
            }
        }
        model.note(0);
        Ok(model)
    }

    fn data_mut(&mut self, file: &File) -> &mut Vec<u8> {
        Rc::make_mut(self.data.get_mut(&file.id()).unwrap())
    }

    fn note(&mut self, point: usize) {
        let files = self.names.iter().map(|(name, id)| (*name, Rc::clone(&self.data[id])));
        self.history.push((point, files.collect()));
    }

    fn allows(&self, point: usize, found: &Snapshot) -> bool {
        let synced = self.syncs.iter().filter(|sync| sync.0 <= point).map(|sync| sync.1).max().unwrap_or(0);
        self.history[synced..].iter().any(|(since, state)| *since <= point && state == found)
    }
}

struct Round<'a> {
    files: Files,
    model: &'a RefCell<Model>,
    recording: &'a Recording,
    flaw: Flaw,
}

impl Round<'_> {
    async fn work(&self, mut random: SeededRandom) {
        let mut file = None;
        for _ in 0..70 {
            let result = match (&file, random.below(10)) {
                (None, _) | (_, 0..2) => self.use_name(&mut random, &mut file).await,
                (_, 2..4) => self.sync().await,
                (Some(file), _) => self.use_file(&mut random, file).await,
            };
            match result {
                Ok(()) => self.model.borrow_mut().note(self.recording.len()),
                Err(FilesError::NoSpace | FilesError::NotFound | FilesError::Exists) => {}
                Err(FilesError::Io(_) | FilesError::Failed(_)) if self.flaw == Flaw::Errors => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn sync(&self) -> Result<(), FilesError> {
        let state = self.model.borrow().history.len() - 1;
        self.files.sync().await?;
        self.model.borrow_mut().syncs.push((self.recording.len(), state));
        Ok(())
    }

    async fn use_name(&self, random: &mut SeededRandom, file: &mut Option<File>) -> Result<(), FilesError> {
        let [name, to] =
            [(); 2].map(|()| (FOLDERS[random.below(2) as usize], [b'a' + random.below(3) as u8]));
        let known = self.model.borrow().names.get(&name).copied();
        assert_eq!(self.files.lookup(name.0, &name.1).ok().map(|entry| entry.id), known);
        match (known, random.below(5)) {
            (None, _) => {
                let id = self.files.create(name.0, &name.1, Kind::File, 0).await?.id;
                self.model.borrow_mut().names.insert(name, id);
                assert!(self.model.borrow_mut().data.insert(id, Rc::default()).is_none(), "an id was reused");
                *file = Some(self.files.file(id).unwrap());
            }
            (_, 0) => {
                self.files.delete(name.0, &name.1).await?;
                self.model.borrow_mut().names.remove(&name);
            }
            (_, 1) => {
                self.files.rename(name.0, &name.1, to.0, &to.1).await?;
                let id = self.model.borrow_mut().names.remove(&name).unwrap();
                self.model.borrow_mut().names.insert(to, id);
            }
            (Some(id), _) => *file = Some(self.files.file(id).unwrap()),
        }
        Ok(())
    }

    async fn use_file(&self, random: &mut SeededRandom, file: &File) -> Result<(), FilesError> {
        let unit = [1, 1, 4096][random.below(3) as usize];
        let longest = [100, 5000, 16_000, 16_000, 60_000, 400_000][random.below(6) as usize];
        let (length, mut pattern) = (random.within(1..longest).next_multiple_of(unit) as usize, [0; 509]);
        random.fill(&mut pattern);
        let mut bytes = pattern.repeat(length.div_ceil(pattern.len()));
        bytes.truncate(length);
        let lowest = if random.chance(1, 2) { 0 } else { file.size().saturating_sub(9000) };
        let mut offset = random.within(lowest..file.size() + 6000) / unit * unit;
        match random.below(9) {
            0 => {
                file.truncate(offset).await?;
                self.model.borrow_mut().data_mut(file).resize(offset as usize, 0);
                return Ok(());
            }
            1..3 => {
                let length = file.read_at(offset, &mut bytes).await?;
                let model = self.model.borrow();
                let rest = model.data[&file.id()].get(offset as usize..).unwrap_or_default();
                assert!(bytes[..length] == rest[..rest.len().min(bytes.len())], "a read differs");
                return Ok(());
            }
            3..6 => file.write_at(offset, &bytes).await?,
            _ => {
                offset = file.append(&bytes).await?;
                assert_eq!(offset as usize, self.model.borrow().data[&file.id()].len());
            }
        }
        let mut model = self.model.borrow_mut();
        let data = model.data_mut(file);
        data.append(&mut vec![0; (offset as usize + bytes.len()).saturating_sub(data.len())]);
        data[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
        Ok(())
    }

    /// Deletes every file, checks that no space has leaked, and closes.
    async fn finish(self) {
        let names = self.model.borrow().names.clone();
        for name in names.keys() {
            self.files.delete(name.0, &name.1).await.unwrap();
            self.model.borrow_mut().names.remove(name);
            self.model.borrow_mut().note(self.recording.len());
        }
        self.files.close().await.unwrap();
        self.sync().await.unwrap();
        assert_eq!(self.files.space().free_bytes, self.files.space().total_bytes);
    }
}

/// True in the nightly run. The quick one has fewer seeds, and samples the events.
fn is_long() -> bool {
    std::env::var_os("BASALT_CRASH_EVERY_CALL").is_some()
}

/// Returns the number of crash states, or the first violation.
async fn scenario(handle: Handle, seed: u64, flaw: Flaw) -> Result<usize, String> {
    let mut random = SeededRandom::new(seed);
    // The smallest device is often full. The largest has a journal of two segments.
    let blank = image(vec![0; [1, 2, 3, 17][seed as usize % 4] << 20]);
    let files = fresh(&handle, blank.clone()).await;
    files.create(ROOT, b"folder", Kind::Folder, 0).await.unwrap();
    files.close().await.unwrap();
    let (mut bytes, mut states) = (blank.to_vec(), 0);
    for number in 0..3 {
        let start = image(bytes.clone());
        let model = RefCell::new(Model::load(&handle, start.clone()).await.unwrap());
        let device = Arc::new(RecordingDevice::new(start));
        let recording = device.recording();
        let round = match open(&handle, Arc::new(Erratic(device.clone(), flaw))).await {
            Err(FilesError::Io(_)) => continue,
            files => Round { files: files.unwrap(), model: &model, recording, flaw },
        };
        futures::future::join_all((0..3).map(|_| round.work(random.fork()))).await;
        if matches!(flaw, Flaw::Errors | Flaw::Full) {
            drop(round)
        } else {
            round.finish().await
        }
        handle.sleep(Duration::from_millis(1)).await;

        let mut crashes = Crashes::new(recording, bytes.clone(), BlockSize::B512, true);
        // The early events are those of the reserve, and of the checkpoint that completes a recovery.
        let next = random.below((recording.len() as u64 + 1).min(if number == 1 { 32 } else { u64::MAX }));
        for point in 0..=recording.len() {
            if point as u64 != next && !is_long() && random.chance(3, 4) {
                continue;
            }
            crashes.advance(point);
            let device = Arc::new(crashes.state(&mut random).device);
            if point as u64 == next {
                bytes = device.to_vec();
            }
            match Model::load(&handle, device).await {
                Ok(found) if model.borrow().allows(point, &found.history[0].1) => states += 1,
                found => {
                    return Err(format!(
                        "round {number}, event {point}: {:?}",
                        found.map(|found| found.names)
                    ));
                }
            }
            // The file system's tasks end and release the image.
            handle.sleep(Duration::from_millis(1)).await;
        }
    }
    Ok(states)
}

fn check(seeds: Range<u64>, flaw: Flaw) -> Result<(), String> {
    for seed in seeds {
        eprintln!("seed {seed}, {flaw:?}");
        eprintln!("{} states", run(seed, |handle| scenario(handle, seed, flaw))?);
    }
    Ok(())
}

#[test]
fn a_power_failure_leaves_a_state_since_the_last_sync() {
    check(0..if is_long() { 24 } else { 4 }, Flaw::None).unwrap();
}

#[test]
fn failed_requests_damage_nothing() {
    check(100..if is_long() { 124 } else { 103 }, Flaw::Errors).unwrap();
}

#[test]
fn refused_writes_damage_nothing_and_stop_nothing() {
    check(200..if is_long() { 224 } else { 202 }, Flaw::Full).unwrap();
}

#[test]
fn the_checker_notices_missing_barriers() {
    check(0..1, Flaw::IgnoresFlush).unwrap_err();
    check(0..1, Flaw::IgnoresFua).unwrap_err();
}
