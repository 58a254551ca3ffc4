//! Processor time that encryption adds to a request, beside OpenSSL's cipher alone.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_bdev::{BlockDevice, BlockSize, LayeredDevice};
use basalt_crypt::{Encryption, SECTOR_BYTES};
use basalt_device_mem::RamDevice;
use basalt_ids::DataKey;
use openssl::cipher::Cipher;
use openssl::cipher_ctx::CipherCtx;
use uuid::Uuid;

use super::rig::{End, MIB, processor_time, random};
use super::{Effort, Line, Rig};

/// Nanoseconds that the cipher takes for 4 KiB in its cache: one call for each data unit, and no new tweak.
fn bare(key: &DataKey, unit: usize, time: Duration) -> Result<f64> {
    let mut cipher = CipherCtx::new()?;
    cipher.encrypt_init(Some(Cipher::aes_256_xts()), Some(key.expose()), Some(&[0; 16]))?;
    let (source, mut target, began, mut count) = ([7; 4096], [0; 4096], processor_time()?, 0_u32);
    while processor_time()? - began < time {
        for _ in 0..1_000 {
            for (source, target) in source.chunks(unit).zip(target.chunks_mut(unit)) {
                cipher.cipher_update(black_box(source), Some(target))?;
            }
        }
        count += 1_000;
    }
    Ok((processor_time()? - began).as_secs_f64() * 1e9 / f64::from(count))
}

pub(super) fn cost(effort: &Effort) -> Result<Vec<Line>> {
    let key = DataKey::new(&Vec::from_iter(0..64)).context("the key is invalid")?;
    let plain: Arc<dyn BlockDevice> = Arc::new(RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 4 * MIB)?);
    let encrypted = LayeredDevice::new(Arc::clone(&plain), Arc::new(Encryption::new(key.clone())));
    let mut rig = Rig::new()?;
    rig.fill(&encrypted)?;
    let lines = [
        ("encryption: CPU added to a 4 KiB write, to the cipher on sectors", 0, SECTOR_BYTES),
        ("encryption: CPU added to a 4 KiB read, to the cipher on sectors", 100, SECTOR_BYTES),
        ("encryption: CPU added to a 4 KiB write, to the cipher on 4 KiB", 0, 4096),
    ];
    let line = |(name, read_percent, unit)| {
        let pairs = crate::ratio::in_pairs(effort.pairs, |pair, side| {
            if side == 1 {
                return bare(&key, unit, effort.seconds);
            }
            let mut nanoseconds = |device: &dyn BlockDevice| {
                let load = random(device, read_percent, 32, pair.into());
                anyhow::Ok(1e9 / rig.load(device, load, End::After(effort.seconds))?.per_processor_second)
            };
            Ok(nanoseconds(&encrypted)? - nanoseconds(&*plain)?)
        })?;
        Line::of_costs(name, 1.25, &pairs)
    };
    lines.into_iter().map(line).collect()
}
