//! Commands of a host that keeps to the protocol.

use basalt_nvme_wire::Status;
use basalt_nvme_wire::log::AsyncEvent;
use basalt_nvmf_auth::{AuthError, Credentials, Reason};
use basalt_nvmf_host::FusedPair;
use basalt_nvmf_tcp::host::discover;
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};

use super::*;

#[test]
fn only_large_writes_need_a_read_and_memory_is_registered_once() {
    play(async |scene| {
        let (_controller, queue) = scene.connect().await;
        let registrations =
            || [&scene.host_device, &scene.target_device].map(|device| device.counts().registrations);
        let sizes = [(1, 512, 0), (2, 8192, 0), (3, 8704, 1), (4, LARGE, 1)];
        for (_, len, _) in sizes {
            run(&queue, scene.write(0, len)).await;
            run(&queue, scene.read(len)).await;
        }
        let at_first = registrations();
        for (byte, len, reads) in sizes {
            let before = scene.host_device.counts().reads;
            run(&queue, scene.write(byte, len)).await;
            assert_eq!(scene.host_device.counts().reads - before, reads);
            assert_eq!(run(&queue, scene.read(len)).await, vec![byte; len]);
        }
        assert_eq!(registrations(), at_first);
    });
}

#[test]
fn a_queue_may_be_deeper_than_send_queues_receives_and_pools() {
    play(async |scene| {
        let (_controller, queue) = scene.connect().await;
        run(&queue, scene.write(7, LARGE)).await;
        let start = |number| {
            let command = if number % 2 == 0 { scene.write(7, LARGE / 2) } else { scene.read(LARGE / 2) };
            let queue = queue.clone();
            scene.handle.spawn(async move { assert_eq!(run(&queue, command).await, vec![7; LARGE / 2]) })
        };
        for task in (0..128).map(start).collect::<Vec<_>>() {
            task.await;
        }
    });
}

#[test]
fn a_fused_pair_swaps_once() {
    play(async |scene| {
        let (_controller, queue) = scene.connect().await;
        for swaps in [true, false] {
            let pair = FusedPair::new(1, blocks(512), Data::Bytes(vec![0; 512]), Data::Bytes(vec![5; 512]));
            let outcomes = queue.run_fused(pair, None).await.unwrap();
            assert_eq!(outcomes.map(|half| half.result.unwrap().status() == Status::SUCCESS), [swaps; 2]);
        }
        assert_eq!(run(&queue, scene.read(512)).await, [5; 512]);
    });
}

#[test]
fn a_volume_is_served_at_several_ports_and_over_both_transports() {
    play(async |mut scene| {
        let address = scene.options.address;
        let tcp =
            TcpTarget::start(&scene.reactors[0], Arc::clone(&scene.target), TcpTargetOptions::default());
        tcp.listen(ListenerAddress::new(address)).unwrap();
        scene.options.address =
            scene.served.listen(ListenerAddress::new("0.0.0.0:4421".parse().unwrap())).unwrap();
        scene.options.address.set_ip(address.ip());
        let found = discover(&scene.handle, &scene.options).await.unwrap();
        let found: Vec<_> =
            found.iter().map(|one| format!("{} {}:{}", one.transport, one.address, one.service)).collect();
        assert_eq!(found, ["1 10.0.0.1:4420", "3 10.0.0.1:4420", "1 10.0.0.1:4421"]);
        let (_first, rdma) = scene.connect().await;
        (scene.options.address, scene.options.host.transport) = (address, HostTransport::Tcp);
        let (_second, tcp) = scene.connect().await;
        run(&rdma, scene.write(9, LARGE)).await;
        assert_eq!(run(&tcp, scene.read(LARGE)).await, vec![9; LARGE]);
    });
}

#[test]
fn an_idle_host_stays_and_hears_of_an_ana_change() {
    play(async |scene| {
        let (controller, _queue) = scene.connect().await;
        scene.handle.sleep(40 * SECOND).await;
        scene.target.set_ana(&scene.options.host.subsystem, Nsid(1), AnaState::Inaccessible).unwrap();
        assert_eq!(controller.next_events().await.unwrap().events, [AsyncEvent::AnaChange]);
    });
}

#[test]
fn queues_spread_over_reactors_and_share_their_poll_groups() {
    play(async |mut scene| {
        scene.options.host.io_queues = 6;
        let _connected = connect(&scene.handle, &scene.options).await.unwrap();
        assert_eq!((scene.target_device.counts().domains, scene.host_device.counts().domains), (2, 1));
    });
}

#[test]
fn both_ends_authenticate_on_every_queue() {
    play(async |mut scene| {
        let secret = |text: &str| text.parse().unwrap();
        let wrong = Credentials::new(secret("DHHC-1:00:ERERERERERERERERERERERERERERERERERERERERERHYIEm8:"));
        let right = Credentials {
            secret: secret("DHHC-1:01:IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIGuf2I:"),
            controller_secret: Some(wrong.secret.clone()),
            ..wrong.clone()
        };
        let host = &mut scene.options.host;
        scene.target.set_credentials(&host.subsystem, &host.host, right.clone()).unwrap();
        host.credentials = Some(Arc::new(wrong));
        let refused = connect(&scene.handle, &scene.options).await.unwrap_err();
        assert_eq!(refused, AuthError::Refused(Reason::Failed).into());
        scene.options.host.credentials = Some(Arc::new(right));
        let (_controller, queue) = scene.connect().await;
        run(&queue, scene.write(7, LARGE)).await;
        queue.reauthenticate(&scene.options.host).await.unwrap();
        assert_eq!(run(&queue, scene.read(LARGE)).await, vec![7; LARGE]);
        assert_eq!(scene.target.failed_authentications(), 1);
    });
}
