//! I/O limits of namespaces.
//!
//! A queue takes the limiter of its subsystem's only namespace, and keeps it while namespaces come and go. So
//! the limiter belongs to the subsystem and copies the device's rates, and a limited namespace must be alone.

use std::sync::Arc;

use basalt_bdev::Rates;
use basalt_reactor::Remote;
use basalt_spdk_rpc::Error;

use super::Nvmf;
use super::subsystems::Subsystem;
use crate::serve::registry::failure;
use crate::serve::resident::on_reactor;
use crate::serve::targets::Result;

const SHARED: &str = "limits in a subsystem with several namespaces: give the device a subsystem of its own";

impl Nvmf {
    /// Applies the new limits of a device to its namespace, if it is one.
    pub(crate) fn limit(&self, reactor: &Remote, device: &str, rates: Rates) -> Result<()> {
        let serves = |one: &&Subsystem| one.namespaces.values().any(|it| it.claim.name == device);
        match self.subsystems.values().find(serves) {
            Some(one) if one.namespaces.len() == 1 => one.set_rates(reactor, rates),
            Some(_) if rates != Rates::default() => Err(Error::lacks(SHARED)),
            _ => Ok(()),
        }
    }
}

impl Subsystem {
    /// Applies the limits of a device that is about to become a namespace.
    pub(super) fn limit_new(&self, reactor: &Remote, rates: Rates) -> Result<()> {
        if self.namespaces.is_empty() {
            return self.set_rates(reactor, rates);
        }
        let is_unlimited = [rates, self.limiter.counts().rates] == [Rates::default(); 2];
        if is_unlimited { Ok(()) } else { Err(Error::lacks(SHARED)) }
    }

    fn set_rates(&self, reactor: &Remote, rates: Rates) -> Result<()> {
        let limiter = Arc::clone(&self.limiter);
        if limiter.counts().rates != rates {
            on_reactor(reactor, move |handle| limiter.set(handle.now(), rates)).map_err(failure)?;
        }
        Ok(())
    }
}
