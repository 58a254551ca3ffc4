//! A controller that gives less data than a command has room for.

use basalt_dma::Buffer;
use basalt_nvme_wire::pdu::{DataTransfer, FLAG_LAST, FLAG_SUCCESS, Frame, InitializeResponse, Kind};
use basalt_nvme_wire::{Cqe, Sqe, Status};
use basalt_nvmf_auth::AuthCommand;
use basalt_nvmf_host::{Command, Data};
use rstest::rstest;
use zerocopy::{FromBytes, IntoBytes};

use super::pipe::pipe;
use super::raw::NONE;
use crate::host::connection::Connection;

#[rstest]
fn only_an_authentication_message_may_be_short(
    #[values(false, true)] is_message: bool,
    #[values(0, FLAG_SUCCESS)] success: u8,
) {
    let (wire, controller) = pipe(1, 10_000);
    let mut host = Connection::new(wire, NONE, 8, 8192);
    let sqe = if is_message { AuthCommand::Receive { length: 4096 }.emit() } else { Sqe::new(2, 0) };
    host.submit(1, Command { sqe, data: Data::ToHost(Buffer::zeroed(4096)) }).unwrap();
    let (mut staging, mut outcomes) = (Buffer::zeroed(65_536), Vec::new());
    let mut turns = || (0..100).for_each(|_| _ = host.poll(&mut staging, &mut outcomes));
    controller.inject(&InitializeResponse { data_alignment: 4, digests: NONE, host_data_max: 65_536 }.emit());
    turns();
    let command_id = Sqe::read_from_suffix(&controller.drain()).unwrap().1.command_id.get();
    let transfer = DataTransfer { command_id, transfer_tag: 0, offset: 0, length: 8 };
    controller.inject(&transfer.emit(&Frame::new(Kind::ControllerData, FLAG_LAST | success, NONE, 8, 4)));
    controller.inject(&[7; 8]);
    if success == 0 {
        controller.inject(&Frame::new(Kind::Response, 0, NONE, 0, 4).emit());
        controller.inject(Cqe::new(command_id, 0, Status::SUCCESS).as_bytes());
    }
    turns();
    assert_eq!(outcomes[0].result.is_ok(), is_message, "{:?}", outcomes[0].result);
    assert!(!is_message || outcomes[0].payload.to_vec()[7..9] == [7, 0]);
}
