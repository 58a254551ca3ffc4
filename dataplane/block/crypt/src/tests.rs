use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{
    AsyncChannel, BlockCount, BlockDevice, BlockSize, IoError, LayeredDevice, Lba, conformance,
};
use basalt_device_mem::RamDevice;
use basalt_dma::Buffer;
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Reactor, ReactorOptions};
use basalt_wait::Timeout;
use uuid::Uuid;

use super::*;

/// The two keys of vector 10 of IEEE 1619-2007, annex B. Its sector has the number 0xff.
const KEY: &str = "2718281828459045235360287471352662497757247093699959574966967627\
                   3141592653589793238462643383279502884197169399375105820974944592";
const CIPHERTEXT_BEGINS: &str = "1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b";

/// Runs a test with a device, and with the same device encrypted.
fn run(
    block: BlockSize,
    test: impl AsyncFnOnce(Handle, Arc<RamDevice>, LayeredDevice<Encryption>) + 'static,
) {
    let mut reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &ReactorOptions::default());
    let raw = Arc::new(RamDevice::new("ram", Uuid::nil(), block, 1 << 20).unwrap());
    let layer = Encryption::new(DataKey::new(&hex::decode(KEY).unwrap()).unwrap());
    let (handle, device) = (reactor.handle(), LayeredDevice::new(Arc::clone(&raw) as _, Arc::new(layer)));
    let task = reactor.handle().spawn(async move { test(handle, raw, device).await });
    let mut timeout = Timeout::new(Duration::from_secs(60));
    while !task.is_done() {
        reactor.turn();
        assert!(!timeout.has_expired(), "no progress");
    }
}

fn open(handle: &Handle, device: &dyn BlockDevice) -> AsyncChannel {
    AsyncChannel::new(handle, device.open(handle).unwrap())
}

fn counting(bytes: usize) -> Vec<u8> {
    (0..=u8::MAX).cycle().take(bytes).collect()
}

#[test]
fn an_encrypted_device_conforms() {
    for block in [BlockSize::B512, BlockSize::B4096] {
        run(block, async |handle, _, device| conformance::run(handle, &device, 3).await);
    }
}

#[test]
fn the_ciphertext_is_the_standards_whatever_the_block_size() {
    for block in [BlockSize::B512, BlockSize::B4096] {
        run(block, async move |handle, raw, device| {
            // Sector 0xff is the last of these 4 KiB.
            let (lba, blocks) = (Lba((0xf8 * 512) >> block.shift()), block.blocks_in(4096));
            let write = Request::write(0, lba, blocks, Buffer::copy_of(&counting(4096)));
            let written = open(&handle, &device).run(write).await;
            assert_eq!((written.result, written.payload.to_vec()), (Ok(()), counting(4096)));
            let stored = open(&handle, &*raw).read(lba, blocks, Buffer::zeroed(4096)).await.unwrap();
            assert_eq!(hex::encode(&stored[7 * 512..][..32]), CIPHERTEXT_BEGINS);
        });
    }
}

#[test]
fn every_kind_of_memory_is_encrypted_and_zeroes_stay_zeroes() {
    run(BlockSize::B512, async |handle, raw, device| {
        let plaintext = [counting(512), vec![0; 512], counting(512)].concat();
        let scattered = |bytes: &[u8]| Payload::Scattered(bytes.chunks(700).map(Buffer::copy_of).collect());
        let (channel, blocks) = (open(&handle, &device), BlockCount(3));
        for (lba, source) in [(0, scattered(&plaintext)), (3, Buffer::copy_of(&plaintext).into_lent().into())]
        {
            assert_eq!(channel.run(Request::write(0, Lba(lba), blocks, source)).await.result, Ok(()));
            let stored = open(&handle, &*raw).read(Lba(lba), blocks, Buffer::zeroed(1536)).await.unwrap();
            let is_same: Vec<_> =
                stored.chunks(512).zip(plaintext.chunks(512)).map(|(a, b)| a == b).collect();
            assert_eq!(is_same, [false, true, false]);
            for target in [Payload::None, scattered(&[1; 1536]), Buffer::zeroed(1536).into()] {
                assert_eq!(
                    channel.run(Request::read(0, Lba(lba), blocks, target)).await.payload.to_vec(),
                    plaintext
                );
            }
        }
    });
}

#[test]
fn compare_and_write_takes_both_halves_as_plaintext() {
    run(BlockSize::B512, async |handle, _, device| {
        let channel = open(&handle, &device);
        let swap = async |old: u8, new: u8| {
            let halves = Buffer::copy_of(&[[old; 1024], [new; 1024]].concat());
            let request = Request::write(0, Lba(5), BlockCount(2), halves);
            channel
                .run(Request { operation: Operation::CompareAndWrite { fua: false }, ..request })
                .await
                .result
        };
        assert_eq!(
            [swap(0, 1).await, swap(0, 2).await, swap(1, 3).await],
            [Ok(()), Err(IoError::Miscompare), Ok(())]
        );
        assert_eq!(channel.read(Lba(5), BlockCount(2), Buffer::zeroed(1024)).await.unwrap()[..], [3; 1024]);
    });
}

#[test]
fn every_sector_is_that_of_the_xts_of_openssl() {
    use basalt_clock::{Random, SeededRandom};
    use openssl::symm::{Cipher, encrypt};

    let mut random = SeededRandom::new(1);
    for sectors in (1..=20).chain([256]) {
        let (mut key, mut plaintext) = ([0; DataKey::BYTES], vec![0; sectors * SECTOR_BYTES]);
        random.fill(&mut key);
        random.fill(&mut plaintext);
        let first = [random.next_u64(), u64::MAX - 3, u64::from(u32::MAX)][sectors % 3];
        let mut expected = Vec::new();
        for (index, sector) in (0..).zip(plaintext.chunks_mut(SECTOR_BYTES)) {
            // Runs of zeroes, single sectors, and sectors that only begin with them.
            let zeroes =
                if (8..16).contains(&index) { 512 } else { [0, 0, 511, 512][usize::from(sector[511] % 4)] };
            sector[..zeroes].fill(0);
            let tweak = u128::from(first.wrapping_add(index)).to_le_bytes();
            let ciphertext = encrypt(Cipher::aes_256_xts(), &key, Some(&tweak), sector).unwrap();
            expected.extend(if sector == [0; SECTOR_BYTES] { sector.to_vec() } else { ciphertext });
        }
        let key = DataKey::new(&key).unwrap();
        let ciphers = [Direction::Encrypt, Direction::Decrypt].map(|it| SectorCipher::new(&key, it));
        for (mut cipher, (from, to)) in
            ciphers.into_iter().zip([(&plaintext, &expected), (&expected, &plaintext)])
        {
            let (mut copied, mut in_place) = (vec![9; from.len()], from.clone());
            cipher.copy(first, from, &mut copied);
            cipher.in_place(first, &mut in_place);
            assert!(copied == *to && in_place == *to, "{sectors} sectors from {first}");
        }
    }
}
