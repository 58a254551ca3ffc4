//! Tests against the kernel, in network namespaces of their own. They need root, `ip` and `nft`.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::process::{Command, Stdio};
use std::thread;

use basalt_crds::share::SERVER_PORT;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::netlink::Operation;
use super::*;

const ADDRESSES: [&str; 2] = ["192.0.2.1:4420", "[2001:db8::1]:4420"];

/// Network namespace.
struct Namespace(File);

impl Namespace {
    fn new() -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo; read -r _"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let file = File::open(format!("/proc/{}/ns/net", child.id()));
        child.wait().unwrap();
        Self(file.unwrap())
    }

    fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(inside).join().unwrap())
    }

    fn run(&self, script: &str) -> String {
        let output = self.enter(|| Command::new("sh").args(["-ec", script]).output().unwrap());
        assert!(output.status.success() && output.stderr.is_empty(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

/// Node that listens at [`ADDRESSES`], and a pod behind a veth.
struct Scene {
    node: Namespace,
    pod: Namespace,
    _listeners: [TcpListener; 2],
}

impl Scene {
    fn new() -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: network namespaces need root");
            return None;
        }
        let (node, pod) = (Namespace::new(), Namespace::new());
        let peer = format!("/proc/{}/fd/{}", std::process::id(), pod.0.as_raw_fd());
        node.run(&format!(
            "ip link set lo up; ip link add pod up type veth peer name eth0 netns {peer}
             ip link add uplink up type bridge
             ip address add 192.0.2.1 dev uplink; ip address add 2001:db8::1 dev uplink nodad
             ip address add 10.1.0.1/24 dev pod; ip address add fd01::1/64 dev pod nodad"
        ));
        pod.run(
            "ip link set eth0 up; ip address add 10.1.0.2/24 dev eth0; ip address add fd01::2/64 dev eth0 nodad
             ip route add default via 10.1.0.1; ip route add default via fd01::1",
        );
        let listeners = node.enter(|| ADDRESSES.map(|address| TcpListener::bind(address).unwrap()));
        let scene = Self { node, pod, _listeners: listeners };
        assert_eq!(scene.pod.enter(connects), [true; 2]);
        Some(scene)
    }

    fn set(&self, listeners: &str, exempt: &str) -> Result<()> {
        let settings =
            [(LISTENERS, listeners), (EXEMPT, exempt)].map(|(key, text)| (key.into(), text.into()));
        self.node.enter(|| apply(&settings.into()))
    }

    /// Protects the listeners, and returns those that the pod reaches.
    fn exempt(&self, networks: &str) -> [bool; 2] {
        self.set(&ADDRESSES.join("\n"), networks).unwrap();
        self.pod.enter(connects)
    }

    fn set_as_earlier_release(&self) {
        self.node.run(&format!("nft --file - <<'END'\n{}END", include_str!("release-0.2.0.nft")));
    }
}

fn connects() -> [bool; 2] {
    ADDRESSES.map(|address| {
        let outcome = TcpStream::connect_timeout(&address.parse().unwrap(), Duration::from_secs(60));
        outcome.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::ConnectionRefused)).is_ok()
    })
}

#[test]
fn only_pods_that_are_not_exempt_are_refused() {
    let Some(scene) = Scene::new() else { return };
    assert_eq!(scene.exempt(""), [false; 2]);
    assert_eq!(scene.node.enter(connects), [true; 2]);
    for (networks, reached) in [
        ("10.1.0.1/32\n10.1.0.3/32\nfd01::/127\nfd01::3/128\nff00::/8", [false; 2]),
        ("10.1.0.1/32\n10.1.0.2/32\n10.1.0.3/32", [true, false]),
        ("fd01::9/64\nfd01::1/128\nfd01::/64\n10.0.0.0/16", [false, true]),
        ("0.0.0.0/0\n::/0", [true; 2]),
    ] {
        assert_eq!(scene.exempt(networks), reached, "{networks}");
        scene.node.run("nft list ruleset; nft --json list ruleset");
    }
    scene.set("[::ffff:192.0.2.1]:4420\n[2001:db8::1]:4421", "").unwrap();
    assert_eq!(scene.pod.enter(connects), [false, true]);
    scene.node.run("ip address add 192.0.2.1 dev pod; ip address delete 192.0.2.1/32 dev uplink");
    assert_eq!(scene.exempt(""), [true, false], "an interface with the listener's address is an uplink");
    scene.set("", "").unwrap();
    assert_eq!(scene.node.run("nft list ruleset"), "");
}

#[test]
fn the_rules_of_an_earlier_release_are_replaced_without_a_gap() {
    let Some(scene) = Scene::new() else { return };
    // The kinds of interface have a rule each now, and are the last lines. The rule for shares is new.
    let listed = || {
        scene.node.run("nft --stateless list ruleset | sed '/iifkind/,$d; /ct original/d; s/ expires [0-9a-z]*//' | sort")
    };
    scene.set_as_earlier_release();
    let before = listed();
    thread::scope(|scope| {
        let writer =
            scope.spawn(|| (0..20).for_each(|_| assert_eq!(scene.exempt("10.9.0.0/16"), [false; 2])));
        scene.pod.enter(|| {
            while !writer.is_finished() {
                assert_eq!(connects(), [false; 2]);
            }
        });
    });
    assert_eq!(listed(), before);
    assert_eq!(scene.node.run("nft list tables"), "table inet basalt\n");
}

#[test]
fn sets_of_a_newer_nft_do_no_harm_and_leave_our_table() {
    const NFTA_SET_USERDATA: u16 = 13;
    let Some(scene) = Scene::new() else { return };
    scene.set_as_earlier_release();
    scene.node.run("nft add table inet other");
    // A key that is described as `EXPR_VALUE`, on which versions before 1.1.2 crash.
    let description = [&[3, 8, 0, 4][..], &4_u32.to_ne_bytes(), &[1, 0]].concat();
    let other = Table("other");
    let set = |table: Table| table.set("newer", 0, 7, 4).bytes(NFTA_SET_USERDATA, &description);
    scene.node.enter(|| commit(&[TABLE, other].map(|table| (Operation::NewSet, set(table))))).unwrap();
    assert_eq!(scene.exempt("10.1.0.2/32"), [true, false]);
    scene.node.enter(|| commit(&other.removal()[1..])).expect("the other table is still there");
    let listed = scene.node.run("nft list ruleset");
    assert!(listed.contains("192.0.2.1 . 4420") && !listed.contains("newer"), "{listed}");
}

#[test]
fn pods_do_not_reach_a_share_through_its_service() {
    let Some(scene) = Scene::new() else { return };
    let _server = scene.node.enter(|| TcpListener::bind(("192.0.2.1", SERVER_PORT)).unwrap());
    scene.node.run(&format!(
        "nft 'table ip services {{ chain proxy {{ type nat hook prerouting priority -100;
            ip daddr 192.0.2.9 meta l4proto tcp dnat to 192.0.2.1:{SERVER_PORT}; }}; }}'"
    ));
    let reached =
        || scene.pod.enter(|| [2049, 80].map(|port| TcpStream::connect(("192.0.2.9", port)).is_ok()));
    assert_eq!(reached(), [true; 2]);
    scene.exempt("");
    assert_eq!(reached(), [false, true]);
}

#[test]
fn a_share_sees_admitted_nodes_under_their_aliases_and_resets_others() {
    let Some(scene) = Scene::new() else { return };
    for addresses in [["10.1.0.2", "10.1.0.1", "240.1.2.3"], ["fd01::2", "fd01::1", "100::f0:1:203"]] {
        let [own, source, alias] = addresses.map(|text| text.parse().unwrap());
        let server = scene.pod.enter(|| TcpListener::bind(SocketAddr::new(own, SERVER_PORT)).unwrap());
        let admit = |source| scene.pod.enter(|| admission::admit(&[(source, alias)])).unwrap();
        let connect = || scene.node.enter(|| TcpStream::connect((own, SERVER_PORT)));
        admit(source);
        let (mut client, (mut served, seen)) = (connect().unwrap(), server.accept().unwrap());
        assert_eq!(seen.ip(), alias);
        admit(source);
        client.write_all(b"a").and_then(|()| served.read_exact(&mut [0])).unwrap();
        admit(own);
        let cut = client.write_all(b"b").and_then(|()| client.read_exact(&mut [0]));
        assert_eq!(cut.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(connect().unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

#[test]
fn ten_thousand_nodes_fit() {
    let Some(scene) = Scene::new() else { return };
    let lines = |line: fn(u32) -> String| Vec::from_iter((1..=10_000).map(line)).join("\n");
    let listeners = lines(|n| format!("[2001:db7::{n:x}]:4420")) + "\n" + ADDRESSES[1];
    let others = lines(|n| format!("fd00::{n:x}:1/128"));
    for (own, reached) in [("", false), ("\nfd01::2/128", true)] {
        scene.set(&listeners, &format!("{others}{own}")).unwrap();
        assert_eq!(scene.pod.enter(connects), [true, reached]);
    }
}

#[test]
fn a_failure_is_reported_and_changes_nothing() {
    let Some(scene) = Scene::new() else { return };
    assert_eq!(scene.exempt(""), [false; 2]);
    for (listeners, exempt) in [("10.0.0.1:4420 }; flush", ""), ("10.0.0.1:4420", "10.0.0.0/8 }; flush")] {
        assert!(scene.set(listeners, exempt).unwrap_err().message().contains("}; flush"));
    }
    for count in [1, 5_000] {
        let mut messages = vec![(Operation::NewSet, Table("missing").set("set", 0, 7, 4)); count];
        messages.extend(TABLE.removal());
        assert_eq!(scene.node.enter(|| commit(&messages)).unwrap_err().kind(), ErrorKind::NotFound);
    }
    assert_eq!(scene.pod.enter(connects), [false; 2]);
}
