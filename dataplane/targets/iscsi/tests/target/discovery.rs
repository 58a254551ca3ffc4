//! SendTargets.

use basalt_iscsi::initiator::Settings;
use basalt_iscsi::pdu::{Field, NO_TAG, flag, opcode};
use basalt_iscsi::{Access, Portal, TargetConfig};

use crate::rig::{Client, PORTAL, Rig, Setup, TARGET, address, anybody, name, settings};

/// Text of all responses, and their number.
fn ask(client: &mut Client<'_>, question: &str) -> (String, usize) {
    let (mut text, mut tag, mut question) = (String::new(), NO_TAG, format!("{question}\0"));
    for responses in 1.. {
        let request = client.initiator.header(opcode::TEXT, flag::FINAL).with(Field::TRANSFER_TAG, tag);
        client.initiator.send(request, std::mem::take(&mut question).as_bytes());
        let (header, data) = client.pdu();
        text += &String::from_utf8_lossy(&data).replace('\0', " ");
        if header.has(flag::FINAL) {
            return (text, responses);
        }
        tag = header.get(Field::TRANSFER_TAG);
    }
    unreachable!()
}

#[test]
fn discovery_tells_the_addresses_that_an_initiator_can_reach() {
    let rig = Rig::new(&Setup::default());
    let portals = rig.portals.as_ref().unwrap();
    portals.listen(address("0.0.0.0:3261"), None).unwrap();
    portals.listen(address("10.0.0.1:3262"), Some(address("[2001:db8::1]:0"))).unwrap();
    rig.target.set_referrals(vec![Portal { address: address("10.0.0.9:3260"), group: 2 }]);
    let mut client = rig.log_in(Settings { target: None, ..settings("") });
    let expected = format!(
        "TargetName={TARGET} TargetAddress=10.0.0.1:3261,1 TargetAddress={PORTAL},1 TargetAddress=[2001:db8::1]:3262,1 \
         TargetAddress=10.0.0.9:3260,2 "
    );
    assert_eq!(ask(&mut client, "SendTargets=All").0, expected);
    portals.unlisten(address("0.0.0.0:3261"));
    let expected = expected.replace("TargetAddress=10.0.0.1:3261,1 ", "");
    assert_eq!(ask(&mut client, &format!("SendTargets={TARGET}")).0, expected);
    let mut normal = rig.log_in(settings(""));
    assert_eq!(ask(&mut normal, "SendTargets=").0, expected);
    assert_eq!(ask(&mut normal, "SendTargets=All").0, "SendTargets=Reject ");
    client.begin_read(0, 1);
    assert_eq!(client.pdu().0.opcode(), opcode::REJECT, "discovery reaches no disk");
    client.assert_closed();
}

#[test]
fn a_long_list_comes_in_pieces_and_holds_only_allowed_targets() {
    let rig = Rig::new(&Setup::default());
    for number in 0..200 {
        let config =
            TargetConfig { name: name(&format!("{TARGET}-{number:03}")), disks: vec![], portal_group: 1 };
        rig.targets.add(config, if number % 2 == 0 { anybody() } else { Access::default() }).unwrap();
    }
    let mut client = rig.log_in(Settings { target: None, ..settings("MaxRecvDataSegmentLength=512") });
    let entry = |suffix| format!("TargetName={TARGET}{suffix} TargetAddress={PORTAL},1 ");
    let expected: String = [String::new()]
        .into_iter()
        .chain((0..200).step_by(2).map(|number| format!("-{number:03}")))
        .map(entry)
        .collect();
    assert_eq!(ask(&mut client, "SendTargets=All"), (expected.clone(), expected.len().div_ceil(512)));
    assert_eq!(ask(&mut client, &format!("SendTargets={TARGET}-001")).0, "");
}

#[test]
fn discovery_tells_nothing_to_a_name_at_another_address() {
    let rig = Rig::new(&Setup::default());
    let addresses = [(name(crate::rig::HOST), [[192, 0, 2, 1].into()].into())].into();
    rig.target.set_access(Access { addresses, ..anybody() });
    let mut client = rig.log_in(Settings { target: None, ..settings("") });
    assert_eq!(ask(&mut client, "SendTargets=All").0, "");
}
