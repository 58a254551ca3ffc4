//! Caches of pools.

use basalt_desired::{CacheMode, CacheReport, CacheState, DesiredCache};
use basalt_model::{Bytes, CacheObserved, CacheSpec, Problem};
use basalt_proto::api;

use crate::enums::WireEnum;
use crate::{WireError, decode_problem, encode_problem};

pub(crate) fn encode_desired(cache: &DesiredCache) -> api::CacheSpec {
    api::CacheSpec {
        disks: cache.disks.clone(),
        mode: encode_mode(cache.mode).into(),
        sequential_cutoff_bytes: Some(cache.sequential_cutoff),
        dirty_limit_percent: Some(cache.dirty_limit_percent.into()),
        allow_single_replicas: false,
    }
}

pub(crate) fn decode_desired(cache: api::CacheSpec) -> Result<DesiredCache, WireError> {
    let limit = decode_percent("pools.cache.dirty_limit_percent", cache.dirty_limit_percent)?;
    Ok(DesiredCache {
        disks: cache.disks,
        mode: decode_mode(cache.mode)?,
        sequential_cutoff: cache.sequential_cutoff_bytes.unwrap_or(DesiredCache::SEQUENTIAL_CUTOFF_DEFAULT),
        dirty_limit_percent: limit.unwrap_or(DesiredCache::DIRTY_LIMIT_DEFAULT),
    })
}

pub(crate) fn encode_spec(cache: &CacheSpec) -> api::CacheSpec {
    api::CacheSpec { allow_single_replicas: cache.allow_single_replicas, ..encode_desired(&cache.desired()) }
}

pub(crate) fn decode_spec(cache: api::CacheSpec) -> Result<CacheSpec, WireError> {
    let consents = cache.allow_single_replicas;
    CacheSpec::of(&decode_desired(cache)?, consents)
        .map_err(|source| WireError::Name { field: "pools.cache.disks", source })
}

pub(crate) fn encode_report(cache: &CacheReport) -> api::CacheStatus {
    let problem = cache.problem.clone();
    encode_observed(&CacheObserved {
        state: cache.state,
        mode: cache.mode,
        capacity: Bytes(cache.capacity),
        used: Bytes(cache.used),
        dirty: Bytes(cache.dirty),
        hit_percent: cache.hit_percent,
        cleaned_per_second: Bytes(cache.cleaned_bytes_per_second),
        problem: problem.map(|it| Problem { reason: it.reason.into(), message: it.message }),
    })
}

pub(crate) fn encode_observed(cache: &CacheObserved) -> api::CacheStatus {
    api::CacheStatus {
        state: cache.state.encode().into(),
        mode: encode_mode(cache.mode).into(),
        capacity_bytes: cache.capacity.0,
        used_bytes: cache.used.0,
        dirty_bytes: cache.dirty.0,
        hit_percent: cache.hit_percent.map(u32::from),
        cleaned_bytes_per_second: cache.cleaned_per_second.0,
        problem: cache.problem.as_ref().map(encode_problem),
    }
}

pub(crate) fn decode_observed(cache: api::CacheStatus) -> Result<CacheObserved, WireError> {
    Ok(CacheObserved {
        state: CacheState::decode("pools.cache.state", cache.state)?,
        mode: decode_mode(cache.mode)?,
        capacity: Bytes(cache.capacity_bytes),
        used: Bytes(cache.used_bytes),
        dirty: Bytes(cache.dirty_bytes),
        hit_percent: decode_percent("pools.cache.hit_percent", cache.hit_percent)?,
        cleaned_per_second: Bytes(cache.cleaned_bytes_per_second),
        problem: cache.problem.map(decode_problem),
    })
}

fn encode_mode(mode: CacheMode) -> api::CacheMode {
    match mode {
        CacheMode::WriteThrough => api::CacheMode::WriteThrough,
        CacheMode::WriteBack => api::CacheMode::WriteBack,
        CacheMode::WriteAround => api::CacheMode::WriteAround,
        CacheMode::PassThrough => api::CacheMode::PassThrough,
    }
}

fn decode_mode(value: i32) -> Result<CacheMode, WireError> {
    match api::CacheMode::try_from(value) {
        Ok(api::CacheMode::WriteThrough) => Ok(CacheMode::WriteThrough),
        Ok(api::CacheMode::WriteBack) => Ok(CacheMode::WriteBack),
        Ok(api::CacheMode::WriteAround) => Ok(CacheMode::WriteAround),
        Ok(api::CacheMode::PassThrough) => Ok(CacheMode::PassThrough),
        Err(_) => Err(WireError::Unknown { field: "pools.cache.mode", value }),
    }
}

fn decode_percent(field: &'static str, value: Option<u32>) -> Result<Option<u8>, WireError> {
    value.map(u8::try_from).transpose().map_err(|_| WireError::Range { field })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn spec() -> CacheSpec {
        CacheSpec {
            disks: vec!["/fast".parse().unwrap()],
            mode: CacheMode::WriteBack,
            sequential_cutoff: Bytes(0),
            dirty_limit_percent: 33,
            allow_single_replicas: true,
        }
    }

    pub(crate) fn report() -> CacheReport {
        CacheReport {
            state: CacheState::Lost,
            mode: CacheMode::WriteAround,
            capacity: 9,
            used: 8,
            dirty: 7,
            hit_percent: Some(0),
            cleaned_bytes_per_second: 6,
            problem: Some(basalt_desired::Problem::new(basalt_desired::Reason::CacheLost, "m")),
        }
    }

    pub(crate) fn observed() -> CacheObserved {
        CacheObserved {
            state: CacheState::Lost,
            mode: CacheMode::WriteAround,
            capacity: Bytes(9),
            used: Bytes(8),
            dirty: Bytes(7),
            hit_percent: Some(0),
            cleaned_per_second: Bytes(6),
            problem: Some(Problem { reason: "CacheLost".into(), message: "m".into() }),
        }
    }

    #[test]
    fn absent_settings_have_their_defaults_and_unknown_ones_are_refused() {
        assert_eq!(decode_spec(api::CacheSpec::default()), Ok(CacheSpec::default()));
        assert!(decode_spec(api::CacheSpec { mode: 9, ..Default::default() }).is_err());
        assert!(
            decode_spec(api::CacheSpec { dirty_limit_percent: Some(276), ..Default::default() }).is_err()
        );
        assert!(decode_observed(api::CacheStatus::default()).is_err());
    }
}
