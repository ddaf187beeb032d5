use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// Lets everything arrive that does so by then.
fn pass(until: u64) {
    while let Some(at) = next_arrival(|_| true).filter(|at| *at <= until) {
        advance_to(at).into_iter().for_each(arrive);
    }
    advance_to(until);
}

/// A connection from computer 1 to computer 2, with both ends.
fn connected(seed: u64) -> (SimConnection, SimConnection) {
    connected_with(seed, SocketBehaviour::PLAIN)
}

fn connected_with(seed: u64, socket: SocketBehaviour) -> (SimConnection, SimConnection) {
    end();
    addresses::begin();
    begin(seed, 3, 1);
    let mut incoming = SimListener::at(2, 80);
    let mut connecting = Box::pin(SimConnection::to(1, 2, 80, socket));
    assert!(connecting.as_mut().now_or_never().is_none(), "that takes time");
    pass(10);
    let here = connecting.now_or_never().expect("long enough").expect("somebody listens");
    let there = futures::StreamExt::next(&mut incoming)
        .now_or_never()
        .expect("it was there first")
        .expect("no end")
        .expect("no error");
    (here, there)
}

#[test]
fn what_a_cut_way_holds_up_arrives_later_or_never() {
    let mut ended = 0;
    for seed in 0..20 {
        let (mut here, mut there) = connected(seed);
        let mut read = [0; 6];
        for word in [b"one", b"two"] {
            here.write_all(word).now_or_never().expect("room").expect("open");
            assert!(there.read(&mut read).now_or_never().is_none(), "it is on its way");
            cut(NetPath::between(1, 2));
            pass(50);
            assert!(there.read(&mut read).now_or_never().is_none(), "nothing gets through");
        }
        heal(NetPath::between(1, 2));
        pass(100);
        there.read_exact(&mut read).now_or_never().expect("the way is whole").expect("all of it");
        assert_eq!(read, *b"onetwo");
        match there.read(&mut read).now_or_never() {
            None => here.write_all(b"more").now_or_never().expect("room").expect("open"),
            Some(end) => {
                assert_eq!(end.expect("an end"), 0);
                here.write_all(b"more").now_or_never().expect("no room is needed").expect_err("it is broken");
                ended += 1;
            }
        }
    }
    assert!((1..20).contains(&ended), "{ended} connections have not lived that long");
}

#[test]
fn a_socket_decides_what_becomes_of_bytes_that_are_held_up() {
    let (discards, times_out) =
        (SocketBehaviour { discards: true, times_out: false }, SocketBehaviour { discards: false, times_out: true });
    for (socket, is_closed, length, arrives) in [
        (SocketBehaviour::PLAIN, true, 15_000, true),
        (discards, true, 100, false),
        (discards, false, 15_000, true),
        (times_out, false, 3_000, true),
        (times_out, false, 5_000, false),
    ] {
        let (mut here, mut there) = connected_with(1, socket);
        cut(NetPath::between(1, 2));
        here.write_all(b"a").now_or_never().expect("room").expect("open");
        pass(50);
        let _open = (!is_closed).then_some(here);
        pass(length);
        heal(NetPath::between(1, 2));
        pass(length + 50);
        let read = there.read(&mut [0]).now_or_never().map(|read| read.expect("no error"));
        assert_eq!(read, arrives.then_some(1), "{socket:?} after {length} ms");
    }
    end();
}

#[test]
fn a_machine_that_has_vanished_is_silent_until_another_one_has_its_address() {
    let (mut here, there) = connected(1);
    let ip = addresses::of(2);
    vanish(2);
    kill(2);
    drop(there);
    here.write_all(b"a").now_or_never().expect("room").expect("open");
    pass(10_000);
    assert!(here.read(&mut [0]).now_or_never().is_none(), "nothing comes back");
    addresses::give(3, ip);
    here.write_all(b"b").now_or_never().expect("room").expect("open");
    pass(10_050);
    assert_eq!(here.read(&mut [0]).now_or_never().expect("it is reset").expect("an end"), 0);
    end();
}

#[test]
fn a_port_is_cut_off_alone() {
    let (mut here, mut there) = connected(1);
    cut(NetPath { from: 1, to: 2, port: Some(81) });
    here.write_all(b"a").now_or_never().expect("room").expect("open");
    pass(50);
    there.read_exact(&mut [0]).now_or_never().expect("another port is cut").expect("a byte");
    cut(NetPath { from: 1, to: 2, port: Some(80) });
    here.write_all(b"b").now_or_never().expect("room").expect("open");
    pass(100);
    assert!(there.read(&mut [0]).now_or_never().is_none(), "nothing gets through");
    end();
}

#[test]
fn what_comes_late_is_one_way_of_one_port() {
    let (mut here, mut there) = connected(1);
    let late = DelayedTraffic { to: 2, from: None, port: 80, by: 40 };
    let others = [
        DelayedTraffic { to: 1, ..late },
        DelayedTraffic { from: Some(3), ..late },
        DelayedTraffic { port: 81, ..late },
    ];
    let mut now = 10;
    for (late, is_there) in others.map(|late| (late, true)).into_iter().chain([(late, false)]) {
        comes_late(Some(late));
        here.write_all(b"a").now_or_never().expect("room").expect("open");
        now += 10;
        pass(now);
        assert_eq!(there.read_exact(&mut [0]).now_or_never().is_some(), is_there, "{late:?}");
    }
    pass(now + 40);
    there.read_exact(&mut [0]).now_or_never().expect("it is there now").expect("a byte");
    end();
}

#[test]
fn a_connection_that_breaks_loses_what_is_in_transit() {
    let (mut here, mut there) = connected(1);
    here.write_all(b"one").now_or_never().expect("room").expect("open");
    pass(50);
    here.write_all(b"two").now_or_never().expect("room").expect("open");
    reset(2, 1);
    pass(100);
    let mut read = [0; 6];
    assert_eq!(there.read(&mut read).now_or_never().expect("it is there").expect("bytes"), 3);
    assert_eq!(there.read(&mut read).now_or_never().expect("it is known").expect("an end"), 0);
    here.write_all(b"more").now_or_never().expect("no room is needed").expect_err("it is broken");
    end();
}

#[test]
fn who_is_killed_hangs_up_and_answers_nobody() {
    let (mut here, there) = connected(1);
    kill(2);
    pass(20);
    assert_eq!(here.read(&mut [0]).now_or_never().expect("it is known").expect("an end"), 0);
    let mut connecting = Box::pin(SimConnection::to(1, 2, 80, SocketBehaviour::PLAIN));
    assert!(connecting.as_mut().now_or_never().is_none());
    pass(30);
    assert!(connecting.now_or_never().expect("an answer").is_err());
    drop((here, there));
    end();
}
