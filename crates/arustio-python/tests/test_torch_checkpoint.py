"""`torch.save`, `torch.load` and `torch.distributed.checkpoint`."""

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
from torchdata.stateful_dataloader import StatefulDataLoader

from arustio.torch import IterableDataset

pytestmark = [
    pytest.mark.torch,
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore:'set_vital'"),
]


class Unpicklable:
    def __reduce__(self):
        raise RuntimeError("cannot pickle this")


class FailingPlanner(dcp.DefaultSavePlanner):
    """Fails after the first item has been written."""

    def resolve_data(self, write_item):
        if write_item.index.fqn == "second":
            raise RuntimeError("cannot resolve this")
        return super().resolve_data(write_item)


@pytest.mark.parametrize("weights_only", [True, False])
def test_save_and_load(client, root, weights_only):
    state = {"large": torch.rand(5_000_000), "half": torch.ones(3, dtype=torch.bfloat16), "step": 7}
    with client.open(f"{root}/model.pt", "wb") as file:
        torch.save(state, file)
    with client.open(f"{root}/model.pt", "rb") as file:
        loaded = torch.load(file, weights_only=weights_only)
    torch.testing.assert_close(loaded, state, rtol=0, atol=0)


def test_save_and_load_in_the_legacy_format(client, root):
    tensor = torch.rand(1000)
    with client.open(f"{root}/model.pt", "wb") as file:
        torch.save(tensor, file, _use_new_zipfile_serialization=False)
    with client.open(f"{root}/model.pt", "rb") as file:
        assert torch.equal(torch.load(file, weights_only=False), tensor)


@pytest.mark.parametrize("name", ["old.pt", "new.pt"])
def test_failed_save_publishes_nothing(client, root, name):
    client.write(f"{root}/old.pt", b"the previous checkpoint")
    # While it unwinds, torch.save completes the archive and flushes the file.
    with (
        pytest.raises(RuntimeError, match="cannot pickle this"),
        client.open(f"{root}/{name}", "wb") as file,
    ):
        torch.save([torch.rand(1000), Unpicklable()], file)
    assert [entry.name for entry in client.ls(root)] == ["old.pt"]
    assert client.read(f"{root}/old.pt") == b"the previous checkpoint"


def test_failed_distributed_save_publishes_nothing(client, root, url):
    # Values that are not tensors are resolved while the file is open.
    state = {"first": b"x" * 20_000_000, "second": b"y"}
    with pytest.raises(dcp.CheckpointException, match="cannot resolve this"):
        dcp.save(state, checkpoint_id=f"{url}/step-1", planner=FailingPlanner())
    assert [entry for entry in client.find(root) if "/step-1/" in entry.path] == []


def test_distributed_save_replaces_a_checkpoint_on_the_default_server(default_server, root):
    url = f"arustio://{root}/latest"
    dcp.save({"weight": torch.zeros(4)}, checkpoint_id=url)
    with pytest.warns(UserWarning, match="existing checkpoint"):
        dcp.save({"weight": torch.ones(4)}, checkpoint_id=url)
    state = {"weight": torch.empty(4)}
    dcp.load(state, checkpoint_id=url)
    assert torch.equal(state["weight"], torch.ones(4))


def checkpoint_on_rank(rank, rendezvous, url, weight):
    dist.init_process_group("gloo", init_method=rendezvous, rank=rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    # In PyTorch 2.13, async_save cannot stage a DTensor whose shard is a view with an offset.
    shard = weight.chunk(2)[rank].clone()

    def new_state(local):
        dataset = IterableDataset(f"{url}/files", shuffle=True)
        loader = StatefulDataLoader(dataset, num_workers=2, multiprocessing_context="fork")
        # A key that all ranks share would be saved from only one of them.
        return {"weight": DTensor.from_local(local, mesh, [Shard(0)]), f"loader-{rank}": loader}

    state = new_state(shard)
    batches = iter(state[f"loader-{rank}"])
    for _ in range(3):
        next(batches)
    dcp.save(state, checkpoint_id=f"{url}/sync")
    dcp.async_save(state, checkpoint_id=f"{url}/async").result()
    rest = list(batches)
    assert len(rest) == 7

    for name in ["sync", "async"]:
        state = new_state(torch.zeros_like(shard))
        dcp.load(state, checkpoint_id=f"{url}/{name}")
        assert torch.equal(state["weight"].to_local(), shard)
        assert list(state[f"loader-{rank}"]) == rest
    dist.destroy_process_group()


def test_two_ranks_save_and_load_a_distributed_checkpoint(client, root, url, tmp_path):
    client.write_many((f"{root}/files/{i}", b"x") for i in range(20))
    weight = torch.rand(1000, 500)
    arguments = (f"file://{tmp_path}/rendezvous", url, weight)
    torch.multiprocessing.spawn(checkpoint_on_rank, arguments, nprocs=2)

    for name in ["sync", "async"]:
        files = [entry.name for entry in client.ls(f"{root}/{name}")]
        assert files == [".metadata", "__0_0.distcp", "__1_0.distcp"]
        # One process can load the shards of both ranks.
        state = {"weight": torch.zeros_like(weight)}
        dcp.load(state, checkpoint_id=f"{url}/{name}")
        assert torch.equal(state["weight"], weight)
