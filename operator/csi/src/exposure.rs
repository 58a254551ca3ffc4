//! Nodes whose pods get around the firewall: the test that finds them, and the volumes that accept them
//! (docs/internals/firewall.md).

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use basalt_crds::Volume;
use basalt_crds::firewall::{EXPOSE_ANNOTATION, Outcome};
use kube::ResourceExt;

/// Parameter of a class that sets [`EXPOSE_ANNOTATION`].
pub(crate) const PARAMETER: &str = "exposeToPods";
/// Longest wait for an answer. The firewall is on the pod's own node, and resets a connection at once.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// Connects to Basalt's listeners as any pod could, and sends nothing.
pub fn test(listeners: &[SocketAddr]) -> Outcome {
    judge(listeners.iter().map(|listener| {
        let answer = TcpStream::connect_timeout(listener, ANSWER_TIME_MAX).map(drop);
        tracing::info!(%listener, ?answer, "tried");
        answer
    }))
}

/// Returns true if the volume's users accept that such pods can use it.
pub(crate) fn is_accepted(volume: &Volume) -> bool {
    volume.annotations().get(EXPOSE_ANNOTATION).is_some_and(|value| value == "true")
}

fn judge(answers: impl Iterator<Item = io::Result<()>>) -> Outcome {
    let (mut is_refused, mut is_dropped) = (false, false);
    for answer in answers {
        match answer.map_err(|error| error.kind()) {
            Ok(()) => return Outcome::Reached,
            Err(ErrorKind::ConnectionRefused) => is_refused = true,
            // The pod has no address or route of the listener's family.
            Err(ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable) => (),
            Err(_) => is_dropped = true,
        }
    }
    if is_refused && !is_dropped { Outcome::Refused } else { Outcome::Unanswered }
}

#[cfg(test)]
mod tests {
    use ErrorKind::{ConnectionRefused, NetworkUnreachable, TimedOut};

    use super::*;

    #[test]
    fn only_resets_pass_the_test() {
        let of = |errors: &[ErrorKind]| judge(errors.iter().map(|kind| Err((*kind).into())));
        assert_eq!(of(&[ConnectionRefused, NetworkUnreachable]), Outcome::Refused);
        for errors in [&[ConnectionRefused, TimedOut][..], &[NetworkUnreachable], &[]] {
            assert_eq!(of(errors), Outcome::Unanswered, "{errors:?}");
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(test(&[listener.local_addr().unwrap()]), Outcome::Reached);
    }
}
