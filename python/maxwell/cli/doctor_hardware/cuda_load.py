"""A GPU load that needs only the standard library and NVIDIA's driver.

It creates a context on the first visible card and writes `ready.json` to the working directory.
Each byte on standard input then sets the duty cycle in percent. It exits at the end of the input,
and rests after `SILENCE_S` without any, so it stops with the process that controls it.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import sys
import time
import uuid
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint, c_uint64, c_void_p
from pathlib import Path
from typing import Final

LIBRARY: Final = "libcuda.so.1"
READY_FILE: Final = "ready.json"
SILENCE_S: Final = 10
PERIOD_S: Final = 0.37
"""The duty cycle's period. It is no multiple of a card's sampling period, which would alias."""
THREADS_PER_BLOCK: Final = 256
BLOCKS_PER_MULTIPROCESSOR: Final = 8
ROUNDS: Final = 50_000
"""Keeps a launch to some milliseconds, far below the watchdog of a card with a display."""
_MULTIPROCESSOR_COUNT: Final = 16

# x * x - 1.9 is chaotic and bounded, so the operands keep switching and the card draws power.
PTX: Final = b"""
.version 6.0
.target sm_50
.address_size 64
.visible .entry burn(.param .u64 result, .param .u32 rounds)
{
    .reg .pred %more;
    .reg .u32 %left, %thread;
    .reg .u64 %address;
    .reg .f32 %a, %b;
    ld.param.u64 %address, [result];
    ld.param.u32 %left, [rounds];
    mov.u32 %thread, %tid.x;
    cvt.rn.f32.u32 %a, %thread;
    mul.f32 %a, %a, 0.003;
    add.f32 %b, %a, 0.1;
again:
    fma.rn.f32 %a, %a, %a, -1.9;
    fma.rn.f32 %b, %b, %b, -1.9;
    fma.rn.f32 %a, %a, %a, -1.9;
    fma.rn.f32 %b, %b, %b, -1.9;
    sub.u32 %left, %left, 1;
    setp.ne.u32 %more, %left, 0;
    @%more bra again;
    add.f32 %a, %a, %b;
    cvta.to.global.u64 %address, %address;
    st.global.f32 [%address], %a;
    ret;
}
"""


class _Kernel:
    """The compiled load. Its methods raise OSError if the driver is missing or reports an error."""

    def __init__(self) -> None:
        self._cuda = ctypes.CDLL(LIBRARY)
        count, device, multiprocessors = c_int(), c_int(), c_int()
        context, module, self._function = c_void_p(), c_void_p(), c_void_p()
        identifier, self._result = ctypes.create_string_buffer(16), c_uint64()
        self._call("cuInit", 0)
        self._call("cuDeviceGetCount", byref(count))
        self._call("cuDeviceGet", byref(device), 0)
        self._call("cuDeviceGetUuid", identifier, device)
        self._call("cuDeviceGetAttribute", byref(multiprocessors), _MULTIPROCESSOR_COUNT, device)
        self._call("cuDevicePrimaryCtxRetain", byref(context), device)
        self._call("cuCtxSetCurrent", context)
        self._call("cuModuleLoadData", byref(module), PTX)
        self._call("cuModuleGetFunction", byref(self._function), module, b"burn")
        self._call("cuMemAlloc_v2", byref(self._result), c_size_t(4))
        self._blocks = multiprocessors.value * BLOCKS_PER_MULTIPROCESSOR
        self.card_count = count.value
        self.uuid = f"GPU-{uuid.UUID(bytes=identifier.raw)}"

    def run(self) -> None:
        rounds = c_uint(ROUNDS)
        parameters = (c_void_p * 2)(ctypes.addressof(self._result), ctypes.addressof(rounds))
        shape = (self._blocks, 1, 1, THREADS_PER_BLOCK, 1, 1)
        self._call("cuLaunchKernel", self._function, *shape, 0, None, parameters, None)
        self._call("cuCtxSynchronize")

    def _call(self, function: str, *arguments: object) -> None:
        if status := self._cuda[function](*arguments):
            name = c_char_p()
            self._cuda.cuGetErrorName(status, byref(name))
            raise OSError(f"{function} failed: {(name.value or b'error').decode()} ({status})")


def main() -> None:
    if "--all-cards" in sys.argv:
        # The variable is only advice. Without it, the count shows what the sandbox enforces.
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    kernel = _Kernel()
    ready = {"pid": os.getpid(), "card_count": kernel.card_count, "uuid": kernel.uuid}
    Path("draft").write_text(json.dumps(ready), "ascii")
    Path("draft").rename(READY_FILE)
    control, duty_percent, until_s = select.poll(), 0, 0.0
    control.register(0, select.POLLIN)
    while True:
        now_s = time.monotonic()
        is_busy = now_s < until_s and now_s % PERIOD_S < PERIOD_S * duty_percent / 100
        if control.poll(0 if is_busy else 5):
            if not (data := os.read(0, 4_096)):
                return
            duty_percent, until_s = data[-1], now_s + SILENCE_S
        elif is_busy:
            kernel.run()


if __name__ == "__main__":
    try:
        main()
    except (OSError, AttributeError) as error:  # An old driver may lack a function.
        sys.exit(f"error: {error}")
