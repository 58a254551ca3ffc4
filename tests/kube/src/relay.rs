//! TCP relay from a loopback port of the host to the same port in another network namespace.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::thread;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Relays connections until the listener fails. The calling thread stays in the other namespace.
pub(crate) fn run(port: u16, network: &Path) -> io::Result<()> {
    let address = (Ipv4Addr::LOCALHOST, port);
    // A socket stays in the namespace in which it was made.
    let listener = TcpListener::bind(address)?;
    move_into_link_name_space(File::open(network)?.as_fd(), Some(LinkNameSpaceType::Network))?;
    loop {
        let (client, _) = listener.accept()?;
        // A failure closes the client's connection, which is its report.
        thread::spawn(move || {
            let server = TcpStream::connect(address)?;
            thread::scope(|scope| {
                scope.spawn(|| forward(&server, &client));
                forward(&client, &server)
            })
        });
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<u64> {
    let copied = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
    to.shutdown(Shutdown::Both).and(copied)
}
