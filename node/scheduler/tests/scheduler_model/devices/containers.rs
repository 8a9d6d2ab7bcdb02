//! Containers that claim GPUs beside an agent, as the provider `docker` does.

use hodei_scheduler::PlannedWorker;
use hodei_state::{
    ClaimStatus,
    command::{Command, GpuCommand},
    extensions::Extensions,
    gpus::{GpuClaim, GpuId},
    ids::WorkerId,
    registry::Capacity,
};

use super::{host::Host, machine::Card};
use crate::world::{NODE, World, secret};

pub(super) struct Container {
    id: WorkerId,
    gpus: u32,
    /// Empty until the container runs.
    pub(super) cards: Vec<Card>,
}

impl Container {
    /// Orders a worker of the pool of [`World::make_workers`].
    pub(super) fn order(world: &mut World, gpus: u32) -> Self {
        let pool = world.state.pools().next().unwrap();
        let id = WorkerId(10_000 + u128::from(pool.next_number));
        let planned = PlannedWorker {
            pool: pool.name.clone(),
            number: pool.next_number,
            provider: pool.providers[0].clone(),
            image: Some("app".to_owned()),
            services: Vec::new(),
            anonymous: hodei_state::service::AnonymousPulls::default(),
            size: Capacity { slots: 1, gpu: gpus, ..Capacity::default() },
        };

        world.apply(NODE, planned.into_command(id, secret(id.0)));
        Self { id, gpus, cards: Vec::new() }
    }

    /// Claims GPUs, or starts once the claim is confirmed.
    pub(super) fn advance(&mut self, world: &mut World, host: &Host) {
        if !self.cards.is_empty() {
            return;
        }
        match world.state.claim_status(self.id) {
            ClaimStatus::Unconfirmed => {}
            ClaimStatus::Lost => {
                let gpus = world.state.free_gpus_on(&host.name, self.id, self.gpus, &[]);
                let claim = GpuClaim { host: host.name.clone(), gpus, extensions: Extensions::default() };
                world.apply(NODE, Command::Gpus(Box::new(GpuCommand::Claim { worker: self.id, claim })));
            }
            ClaimStatus::Confirmed => {
                let (_, claim) = world.state.gpu_claims().find(|(id, _)| *id == self.id).unwrap();
                let open = |gpu: &GpuId| host.machine.open(&gpu.name).filter(|card| Card::of(gpu) == Some(*card));
                self.cards = claim.gpus.iter().map(open).collect::<Option<_>>().unwrap_or_default();
            }
        }
    }

    pub(super) fn delete(self, world: &mut World) {
        world.apply(NODE, Command::ReleaseWorker { worker: self.id, extensions: Extensions::default() });
        world.apply(NODE, Command::WorkerGone { worker: self.id, extensions: Extensions::default() });
    }
}
