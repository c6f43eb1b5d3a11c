"""Download and load data sets, split them over workers, and feed them in batches.

`load(name)` returns a `Dataset` of host arrays. There are several ways to get its
examples to the workers:

- `shard` splits the examples over the workers and puts them on the device. Use it with
  oracles that draw their own mini-batches.
- `batches` feeds the examples from the host instead, with one batch per worker in each
  step.
- `grain_batches` does the same for data that do not fit into memory.
- `torch_batches` does the same for a PyTorch `DataLoader`.
"""

from elastic_jax.data import libsvm
from elastic_jax.data.dataset import (
    Dataset as Dataset,
    check as check,
    for_validation as for_validation,
)
from elastic_jax.data.feeding import (
    batches as batches,
    grain_batches as grain_batches,
    torch_batches as torch_batches,
)
from elastic_jax.data.fetching import (
    fetch as fetch,
    fetched as fetched,
)
from elastic_jax.data.loading import (
    load as load,
    names as names,
)
from elastic_jax.data.splits import (
    check_batch_size as check_batch_size,
    partition as partition,
    shard as shard,
    without_padding as without_padding,
)
from elastic_jax.data.subwords import Subwords as Subwords
from elastic_jax.data.text import (
    Text as Text,
    from_tokens as from_tokens,
    load_text as load_text,
)
from elastic_jax.data.translation import (
    Translation as Translation,
    load_translation as load_translation,
)

load_libsvm = libsvm.load_path
