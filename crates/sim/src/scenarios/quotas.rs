//! Scenarios for quotas.

use gossip::rules::Rule;

use super::{Scenario, default_config, h, partition, secs};
use crate::checks::Violation;
use crate::client::{Op, OpKind};
use crate::host::HostId;
use crate::world::World;

const LIMIT_BYTES: u64 = 1_000;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        rule: Rule::QuotaLimitsGarbage,
        description: "A client creates and deletes one key after another. If their tombstones had no limit, it would \
                fill the disk although the prefix looks empty.",
        configure: |config| config.limits.garbage_limit_bytes_min = 0,
        script: create_and_delete_keys,
    },
    Scenario {
        rule: Rule::QuotaLimitsGrowth,
        description: "A client keeps adding keys at a member that has learned of the quota by replication. The member \
                must refuse them at the limit.",
        configure: default_config,
        script: add_keys,
    },
    Scenario {
        rule: Rule::TwiceQuotaStopsValues,
        description: "Three members overwrite a key during each partition, with one value as large as its siblings. No \
                write enlarges the key, so the usage would triple each time.",
        configure: default_config,
        script: overwrite_during_partitions,
    },
    Scenario {
        rule: Rule::RemovalsIgnoreQuotas,
        description: "An admin lowers the quota of all keys far below their usage. If it also applied to deletes and to \
                reserved keys, nobody could make room or raise it again.",
        configure: default_config,
        script: delete_far_above_quota,
    },
    Scenario {
        rule: Rule::QuotaCheckedPerOperation,
        description: "A batch writes many keys in one transaction. Each of them fits the quota, but together they do \
                not.",
        configure: default_config,
        script: write_batch,
    },
];

impl World {
    fn request(&mut self, host: HostId, key_number: u16, kind: OpKind) {
        self.execute_op(Op { host, key_number, kind, context_token_index: None, options: None });
    }

    fn start_cluster_with_quota(&mut self, count: u16) -> Result<(), Violation> {
        self.start_cluster(count)?;
        self.request(h(1), 0, OpKind::ChangeQuota("k", Some(LIMIT_BYTES)));
        self.run_for(secs(2))
    }
}

fn create_and_delete_keys(world: &mut World) -> Result<(), Violation> {
    world.start_cluster_with_quota(1)?;
    for number in 0..120 {
        world.request(h(1), number, OpKind::Put(number.into()));
        world.request(h(1), number, OpKind::Delete);
    }
    world.run_for(secs(1))
}

fn add_keys(world: &mut World) -> Result<(), Violation> {
    world.start_cluster_with_quota(2)?;
    for number in 0..30 {
        world.request(h(2), number, OpKind::Put(number.into()));
    }
    world.run_for(secs(1))
}

fn overwrite_during_partitions(world: &mut World) -> Result<(), Violation> {
    world.start_cluster_with_quota(3)?;
    for (round, zero_count) in [(0, 800), (1, 2_400)] {
        world.inject(&partition(&[1], secs(1)));
        world.inject(&partition(&[2], secs(1)));
        for id in 1..=3 {
            world.request(h(id), 0, OpKind::PutLarge(round * 3 + u64::from(id), zero_count));
        }
        world.run_for(secs(30))?;
    }
    Ok(())
}

fn delete_far_above_quota(world: &mut World) -> Result<(), Violation> {
    world.start_cluster(1)?;
    world.request(h(1), 0, OpKind::PutBatch(0, 8));
    world.request(h(1), 0, OpKind::ChangeQuota("", Some(10)));
    world.request(h(1), 0, OpKind::Delete);
    world.request(h(1), 0, OpKind::ChangeQuota("", Some(LIMIT_BYTES)));
    world.run_for(secs(1))
}

fn write_batch(world: &mut World) -> Result<(), Violation> {
    world.start_cluster_with_quota(1)?;
    world.request(h(1), 0, OpKind::PutBatch(0, 30));
    world.run_for(secs(1))
}
