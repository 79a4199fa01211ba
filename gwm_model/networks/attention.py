"""Multi-head self-attention as one function, which `int8_graph.py` replaces by a fused kernel."""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import handle_torch_function, has_torch_function


def self_attention(qkv: Float[Tensor, "B N D"], num_heads: int) -> Float[Tensor, "B N C"]:
    """Applies attention, given the tokens' concatenated queries, keys and values."""
    if not torch.compiler.is_compiling() and has_torch_function([qkv]):
        recorded: Tensor = handle_torch_function(self_attention, [qkv], qkv, num_heads)
        return recorded
    queries, keys, values = torch.unflatten(qkv, 2, (3, num_heads, -1)).permute(2, 0, 3, 1, 4)
    return F.scaled_dot_product_attention(queries, keys, values).transpose(1, 2).flatten(2)
