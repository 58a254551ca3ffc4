//! Drivers and health of NVMe disks.

use basalt_desired::{DiskDriver, NvmeHealth, NvmeReport};
use basalt_proto::api;

use crate::{WireError, at_most};

pub(crate) fn encode_driver(driver: DiskDriver) -> i32 {
    match driver {
        DiskDriver::Kernel => api::DiskDriver::Kernel.into(),
        DiskDriver::Vfio => api::DiskDriver::Vfio.into(),
    }
}

pub(crate) fn decode_driver(field: &'static str, value: i32) -> Result<DiskDriver, WireError> {
    match api::DiskDriver::try_from(value) {
        Ok(api::DiskDriver::Kernel) => Ok(DiskDriver::Kernel),
        Ok(api::DiskDriver::Vfio) => Ok(DiskDriver::Vfio),
        Err(_) => Err(WireError::Unknown { field, value }),
    }
}

pub(crate) fn encode(report: &NvmeReport) -> api::NvmeStatus {
    let NvmeReport { driver, pci, serial, model, firmware, health } = report.clone();
    let health = health.map(|health| api::NvmeHealth {
        critical_warning: health.critical_warning.into(),
        temperature_kelvin: health.temperature_kelvin.into(),
        available_spare_percent: health.available_spare_percent.into(),
        used_percent: health.used_percent.into(),
        media_errors: health.media_errors,
        unsafe_shutdowns: health.unsafe_shutdowns,
    });
    api::NvmeStatus { driver: encode_driver(driver), pci, serial, model, firmware, health }
}

pub(crate) fn decode(status: api::NvmeStatus) -> Result<NvmeReport, WireError> {
    let api::NvmeStatus { driver, pci, serial, model, firmware, health } = status;
    let (driver, health) = (decode_driver("nvme.driver", driver)?, health.map(decode_health).transpose()?);
    Ok(NvmeReport { driver, pci, serial, model, firmware, health })
}

fn decode_health(health: api::NvmeHealth) -> Result<NvmeHealth, WireError> {
    let field = "nvme.health";
    Ok(NvmeHealth {
        critical_warning: at_most(field, health.critical_warning, u8::MAX)?,
        temperature_kelvin: health.temperature_kelvin.try_into().map_err(|_| WireError::Range { field })?,
        available_spare_percent: at_most(field, health.available_spare_percent, u8::MAX)?,
        used_percent: at_most(field, health.used_percent, u8::MAX)?,
        media_errors: health.media_errors,
        unsafe_shutdowns: health.unsafe_shutdowns,
    })
}
