//! Ends of connections, listeners and devices.

use std::rc::Rc;

use basalt_nvmf_host::QueueError;
use basalt_nvmf_tcp::host::{Multipath, MultipathOptions};

use super::*;
use crate::RdmaError;

#[test]
fn a_buffer_that_came_back_is_out_of_the_targets_reach() {
    play(async |scene| {
        let (_controller, mut queues) = connect(&scene.handle, &scene.options).await.unwrap();
        let ([target, host], mut outcomes) = (scene.nodes, Vec::new());
        // The target's RDMA READ waits in the network.
        scene.world.block(target, host);
        queues[0].submit(1, scene.write(1, LARGE)).unwrap();
        queues[0].poll(&mut outcomes);
        scene.handle.sleep(SECOND).await;
        queues[0].close();
        queues[0].poll(&mut outcomes);
        assert_eq!(outcomes[0].result, Err(QueueError::ClosedHere));
        outcomes[0].payload.buffers_mut()[0].fill(2);
        scene.world.heal_all();
        scene.handle.sleep(SECOND).await;
        let (_next, queue) = scene.connect().await;
        assert_eq!(run(&queue, scene.read(512)).await, [0; 512]);
    });
}

#[test]
fn a_host_that_comes_back_waits_for_its_earlier_write() {
    for transport in [None, Some(HostTransport::Tcp)] {
        play(async |mut scene| {
            let tcp = basalt_nvmf_tcp::TcpTarget::start(
                &scene.reactors[1],
                Arc::clone(&scene.target),
                Default::default(),
            );
            tcp.listen(ListenerAddress::new(scene.options.address)).unwrap();
            let (controller, queue) = scene.connect().await;
            assert!(scene.handle.timeout(WRITE_TIME / 10, run(&queue, scene.write(1, 512))).await.is_none());
            drop((controller, queue));
            let left = scene.handle.now();
            scene.options.host.transport = transport.unwrap_or(scene.options.host.transport);
            let (_controller, queue) = scene.connect().await;
            assert!(scene.handle.now() - left > WRITE_TIME / 2);
            assert_eq!(run(&queue, scene.read(512)).await, [1; 512]);
        });
    }
}

#[test]
fn keep_alive_ends_a_host_that_is_cut_off() {
    play(async |scene| {
        let (controller, _queue) = scene.connect().await;
        scene.handle.sleep(SECOND).await;
        assert_eq!(scene.meter.stats().connections, 2);
        scene.world.partition(scene.nodes[0], scene.nodes[1]);
        scene.handle.sleep(40 * SECOND).await;
        assert_eq!(scene.meter.stats().connections, 0);
        assert!(controller.over().is_some());
    });
}

#[test]
fn a_listener_comes_back_with_its_device() {
    play(async |scene| {
        let address = scene.options.address;
        assert_eq!(scene.served.listen(ListenerAddress::new(address)), Err(RdmaError::AddressInUse(address)));
        let (controller, _queue) = scene.connect().await;
        scene.target_device.set_missing(Some(RdmaError::NoDevice));
        scene.handle.sleep(3 * SECOND).await;
        assert!(
            controller.over().is_some()
                && !scene.served.is_listening(address)
                && scene.target.listeners().is_empty()
        );
        scene.target_device.set_missing(None);
        scene.handle.sleep(2 * SECOND).await;
        let (controller, queue) = scene.connect().await;
        scene.served.stop_listening(address);
        assert!(connect(&scene.handle, &scene.options).await.unwrap_err().to_string().contains("refused"));
        run(&queue, scene.read(512)).await;
        drop(scene.served);
        assert_eq!(controller.next_events().await, Err(QueueError::Closed));
    });
}

#[test]
fn a_dead_peer_leaves_credits_for_the_others() {
    play(async |mut scene| {
        scene.options.host.io_queues = 4;
        let (_controller, mut queues) = connect(&scene.handle, &scene.options).await.unwrap();
        scene.world.partition(scene.nodes[0], scene.nodes[1]);
        for queue in &mut queues {
            (0..32).for_each(|tag| queue.submit(tag, scene.read(512)).unwrap());
            queue.poll(&mut Vec::new());
        }
        let (target, device) = (Target::new(TargetOptions::default()), Arc::new(scene.host_device.clone()));
        let healthy = RdmaTarget::start(&scene.handle, &[], target, device, RdmaMeter::default());
        scene.options.address =
            healthy.listen(ListenerAddress::new("10.0.0.2:4420".parse().unwrap())).unwrap();
        let found = basalt_nvmf_tcp::host::discover(&scene.handle, &scene.options);
        assert_eq!(scene.handle.timeout(SECOND, found).await, Some(Ok(Vec::new())));
    });
}

#[test]
fn a_dead_host_leaves_the_targets_credits_for_the_others() {
    play(async |mut scene| {
        scene.options.host.io_queues = 8;
        let (_controller, mut queues) = connect(&scene.handle, &scene.options).await.unwrap();
        for queue in &mut queues {
            (0..16).for_each(|tag| queue.submit(tag, scene.write(1, 512)).unwrap());
            queue.poll(&mut Vec::new());
        }
        // The responses are never acknowledged.
        scene.handle.sleep(WRITE_TIME / 2).await;
        scene.world.partition(scene.nodes[0], scene.nodes[1]);
        scene.handle.sleep(SECOND).await;
        let (local, options) = (scene.reactors[0].clone(), scene.options.clone());
        local.wake_at(local.now());
        let found =
            scene.reactors[0].spawn(async move { basalt_nvmf_tcp::host::discover(&local, &options).await });
        assert!(scene.handle.timeout(SECOND, found).await.is_some_and(|found| found.is_ok()));
    });
}

#[test]
fn commands_outlast_registrations_that_fail() {
    play_on(Personality::Iwarp, async |scene| {
        let options = MultipathOptions::new(scene.options.host.clone(), vec![scene.options.address]);
        let (host, scene) = (Multipath::new(&scene.handle, options).into_async(), Rc::new(scene));
        [&scene.host_device, &scene.target_device].iter().for_each(|device| device.set_faults(Some(1500)));
        let start = |_| {
            let (host, own) = (host.clone(), Rc::clone(&scene));
            scene.handle.spawn(async move {
                for _ in 0..20 {
                    let outcome = host.run(own.read(512)).await;
                    assert!(outcome.result.unwrap().status().is_success());
                    assert_eq!(outcome.payload.to_vec(), [0; 512]);
                }
            })
        };
        for task in (0..18).map(start).collect::<Vec<_>>() {
            task.await;
        }
        host.set_paths(&[]);
        scene.handle.sleep(SECOND).await;
        let counts = scene.host_device.counts();
        assert!(counts.faults > 0 && counts.exposed_bytes == 0, "{counts:?}");
    });
}
