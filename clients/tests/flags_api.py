"""This is flags_app.py for FastAPI. It also registers itself."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

import mangrove

changed: list[str] = []


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, object]]:
    async with mangrove.AsyncClient() as kv, kv.register("services/asyncio", "up"):
        yield {"flags": await kv.mirror("flags/", on_change=lambda key, _: changed.append(key))}


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def report(request: Request) -> dict[str, object]:
    return {"pid": os.getpid(), "flags": request.state.flags.snapshot(), "changed": changed}
