//! Caches of pools: conversions between a `StorageNode` and the control plane's types.

use basalt_crds::cache::{Cache, CacheMode, CacheState, CacheStatus};
use basalt_crds::{Size, format_bytes};
use basalt_model::{self as model, Bytes, CacheObserved, CacheSpec, DiskPath};

use crate::spec::{InvalidSpec, named};

/// Returns a cache as a `StorageNode` specifies it.
#[must_use]
pub fn cache_resource(spec: &CacheSpec) -> Cache {
    Cache {
        disks: spec.disks.iter().map(ToString::to_string).collect(),
        mode: mode(spec.mode),
        sequential_cutoff: Some(Size::Text(format_bytes(spec.sequential_cutoff.0))),
        dirty_limit_percent: Some(spec.dirty_limit_percent.into()),
        allow_single_replicas: spec.allow_single_replicas,
    }
}

/// Returns the status of a cache. Its state is unknown unless its node is live.
#[must_use]
pub fn cache_status(seen: &CacheObserved, is_live: bool) -> CacheStatus {
    CacheStatus {
        state: match seen.state {
            _ if !is_live => CacheState::Unknown,
            model::CacheState::Online => CacheState::Online,
            model::CacheState::Draining => CacheState::Draining,
            model::CacheState::Offline => CacheState::Offline,
            model::CacheState::Lost => CacheState::Lost,
        },
        mode: mode(seen.mode),
        capacity: format_bytes(seen.capacity.0),
        used: format_bytes(seen.used.0),
        dirty: format_bytes(seen.dirty.0),
        hit_percent: seen.hit_percent.map(i32::from),
        cleaned_per_second: format_bytes(seen.cleaned_per_second.0),
        message: seen.problem.as_ref().map(|problem| problem.message.clone()),
    }
}

pub(crate) fn spec(cache: &Cache) -> Result<CacheSpec, InvalidSpec> {
    let default = CacheSpec::default();
    let disks = cache.disks.iter().map(|disk| named("spec.pools[].cache.disks", DiskPath::new(disk)));
    let cutoff =
        |size: &Size| size.exact_bytes().map(Bytes).ok_or_else(|| InvalidSpec::Cutoff(size.to_string()));
    let limit = cache.dirty_limit_percent.map_or(Ok(default.dirty_limit_percent), u8::try_from);
    Ok(CacheSpec {
        disks: disks.collect::<Result<_, _>>()?,
        mode: match cache.mode {
            CacheMode::WriteThrough => model::CacheMode::WriteThrough,
            CacheMode::WriteBack => model::CacheMode::WriteBack,
            CacheMode::WriteAround => model::CacheMode::WriteAround,
            CacheMode::PassThrough => model::CacheMode::PassThrough,
        },
        sequential_cutoff: cache.sequential_cutoff.as_ref().map_or(Ok(default.sequential_cutoff), cutoff)?,
        dirty_limit_percent: limit.map_err(|source| InvalidSpec::Number {
            field: "spec.pools[].cache.dirtyLimitPercent",
            source,
        })?,
        allow_single_replicas: cache.allow_single_replicas,
    })
}

fn mode(mode: model::CacheMode) -> CacheMode {
    match mode {
        model::CacheMode::WriteThrough => CacheMode::WriteThrough,
        model::CacheMode::WriteBack => CacheMode::WriteBack,
        model::CacheMode::WriteAround => CacheMode::WriteAround,
        model::CacheMode::PassThrough => CacheMode::PassThrough,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cutoff_has_a_default_is_exact_and_may_be_zero() {
        assert_eq!(spec(&Cache::default()), Ok(CacheSpec::default()));
        let cutoff = |text: &str| {
            let cache = Cache { sequential_cutoff: Some(Size::Text(text.into())), ..Cache::default() };
            spec(&cache).ok().map(|spec| spec.sequential_cutoff.0)
        };
        assert_eq!(["0", "0Ki", "64Ki", "0.5Mi"].map(cutoff), [0, 0, 64 << 10, 512 << 10].map(Some));
        assert_eq!(["", "off", "64KB", "-1"].map(cutoff), [None; 4]);
    }
}
