//! The vfio-user controller under any commands and any messages. It must come to rest, stay within guest
//! memory, and serve the next guest.

use std::os::fd::AsFd;
use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_device_mem::RamDevice;
use basalt_nvme_wire::opcode::Io;
use basalt_nvme_wire::pcie::{DOORBELLS, QueueCommand};
use basalt_nvme_wire::{Sqe, Status};
use basalt_nvmf_vfio_user::WriteData;
use basalt_nvmf_vfio_user::sim::{DATA, END, Rig, command, io, layout, message};
use uuid::Uuid;
use zerocopy::{FromBytes, IntoBytes};

/// The input is commands, and also the memory that their page lists lie in. Two reserved dwords steer: the
/// first chooses the queue and whether the server runs, the second rings any doorbell.
pub(super) fn queue(input: &[u8]) {
    let (mut rig, input) = (rig(input), &input[..input.len().min(4096)]);
    rig.write(DATA, input);
    for sqe in input.chunks_exact(64).flat_map(Sqe::read_from_bytes) {
        let ([queue, hurry, ..], [doorbell, value, ..]) = (sqe.cdw2.to_bytes(), sqe.cdw3.to_bytes());
        rig.submit((queue & 1).into(), sqe);
        if doorbell > 0 {
            rig.set(0, DOORBELLS + 4 * u32::from(doorbell), value.into());
        }
        if hurry == 0 {
            rig.completion((queue & 1).into());
        }
    }
    rig.settle();
    assert_eq!(
        [0, END].map(|margin| rig.read(margin, 4096)),
        [[0; 4096]; 2],
        "a write outside of guest memory"
    );
    assert!(!rig.configure(0).ready, "a reset does not end");
    rig.enable();
    serves(rig);
}

/// The input is the stream of a client whose guest has a command under way. The memory file comes along with
/// each piece.
pub(super) fn messages(input: &[u8]) {
    let mut rig = rig(input);
    let file = rig.memory.try_clone().expect("a descriptor");
    rig.submit(1, io(Io::Write, 0, 1, [DATA, 0]));
    for piece in input.chunks(7 + input.len() % 64) {
        if rig.send(piece, &[file.as_fd()]) {
            rig.settle();
        }
    }
    rig.connect(b"{}\0");
    rig.boot();
    serves(rig);
}

fn rig(input: &[u8]) -> Rig {
    let ram = RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 256 << 10).expect("a small device");
    let choice = input.iter().fold(0, |all, byte| all ^ byte);
    let mut rig =
        Rig::new(Arc::new(ram), if choice & 1 == 0 { WriteData::Copied } else { WriteData::InPlace });
    if choice & 2 == 0 {
        rig.use_shadows();
    }
    rig
}

fn serves(mut rig: Rig) {
    rig.write(DATA, [[7_u8; 512], [0; 512]].as_bytes());
    assert_eq!(rig.run(1, io(Io::Write, 1, 1, [DATA, 0])), Status::SUCCESS);
    assert_eq!(rig.run(1, io(Io::Read, 1, 1, [DATA + 512, 0])), Status::SUCCESS);
    assert_eq!(rig.read(DATA + 512, 512), [7; 512]);
}

/// Valid inputs: target, name, bytes.
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let stream = |all: &[(u16, &[u32])]| {
        all.iter().flat_map(|(command, words)| message(*command, words.as_bytes())).collect()
    };
    let questions = stream(&[
        (4, &[16]),
        (5, &[32, 0, 0]),
        (7, &[16, 0, 2]),
        (8, &[20, 0x24, 2, 0, 2]),
        (9, &[0, 0, 7, 64]),
    ]);
    let memory = stream(&[
        (3, &[24, 0, 0x1000, 0, 0xf000, 0]),
        (2, &[32, 3, 0x1000, 0, 0x1000, 0, 0x8000, 0]),
        (3, &[24, 2, 0, 0, 0, 0]),
        (13, &[]),
    ]);
    let writes = [(0x1008, 5), (0x14, 0x4001), (0x14, 0), (0x24, 0x1_0003), (0x14, 1), (0x1000, 3)];
    let registers =
        writes.map(|(offset, value)| message(10, [offset, 0, 0, 4_u32, value].as_bytes())).concat();
    // The two pointers of the first command are the page list of the others.
    let pointers = |opcode| if opcode == Io::Flush { [END - 0x1000, 0x9000] } else { [0x8000, DATA + 24] };
    let every_type: Vec<_> = Io::ALL
        .iter()
        .map(|opcode| Sqe { cdw2: 1.into(), ..io(*opcode, 1, 24, pointers(*opcode)) })
        .collect();
    let admin = [(6, 1), (2, 0x7f_0002), (9, 0x16), (10, 7), (0x0c, 0), (8, 0), (0x7c, 0)]
        .map(|(opcode, dword)| command(opcode, [0x8000, 0x9000], [dword, 0]));
    let queues = [
        QueueCommand::CreateCompletion,
        QueueCommand::CreateSubmission,
        QueueCommand::DeleteSubmission,
        QueueCommand::DeleteCompletion,
    ]
    .map(|command| Sqe { cdw3: 0x0308.into(), ..layout(4).command(command) });
    vec![
        ("vfio-user-message", "questions", questions),
        ("vfio-user-message", "memory", memory),
        ("vfio-user-message", "registers", registers),
        ("vfio-user-queue", "every-type", every_type.as_bytes().to_vec()),
        ("vfio-user-queue", "admin", admin.as_bytes().to_vec()),
        ("vfio-user-queue", "queues", queues.as_bytes().to_vec()),
    ]
}
