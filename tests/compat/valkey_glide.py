"""Tests the valkey-glide client library against a ring, with its standalone client and its cluster client.

The cluster client sends commands such as FUNCTION LOAD, PUBSUB and FLUSHALL to every node. It is also tested during scaling.
"""

import asyncio
import importlib.metadata
import os

import glide
from redis.connection import parse_url

URL_PARTS = parse_url(os.environ["REDIS_URL"])
NODES = [glide.NodeAddress(host, int(port)) for host, port in (node.rsplit(":", 1) for node in os.environ["ANNULUS_NODES"].split())]
STANDALONE_NODE = [glide.NodeAddress(URL_PARTS["host"], URL_PARTS["port"])]
SETTINGS = {"credentials": glide.ServerCredentials(URL_PARTS["password"], URL_PARTS["username"]), "request_timeout": 5000}
MODES = glide.GlideClusterClientConfiguration.PubSubChannelModes


def function_library(answer):
    """Returns the source of a Redis function library, whose only function returns `answer`."""
    return f"#!lua name=glide\nredis.register_function('answer', function() return {answer} end)"


async def check_basic_commands(client):
    await client.delete(["glide:s", "glide:set", "glide:h"])
    assert await client.set("glide:s", "v", expiry=glide.ExpirySet(glide.ExpiryType.SEC, 100)) == "OK"
    assert await client.get("glide:s") == b"v" and 95 <= await client.ttl("glide:s") <= 100
    assert await client.sadd("glide:set", ["a", "b"]) == 2 and await client.smembers("glide:set") == {b"a", b"b"}
    assert await client.hset("glide:h", {"f": "1"}) == 1 and await client.hincrby("glide:h", "f", 4) == 5
    batch = glide.ClusterBatch(is_atomic=False) if isinstance(client, glide.GlideClusterClient) else glide.Batch(is_atomic=False)
    for number in range(300):
        batch.set(f"glide:p{number}", str(number))
        batch.get(f"glide:p{number}")
    assert (await client.exec(batch, raise_on_error=True))[1::2] == [str(number).encode() for number in range(300)]


async def check_functions(client):
    """The cluster client sends each FUNCTION command that changes a library to every node, and all nodes must report success."""
    assert await client.function_flush() == "OK"
    assert await client.function_load(function_library(1)) == b"glide"
    assert await client.function_load(function_library(2), replace=True) == b"glide"
    dump = await client.function_dump()
    assert await client.function_delete("glide") == "OK"
    assert await client.function_restore(dump) == "OK"
    assert await client.function_restore(dump, glide.FunctionRestorePolicy.REPLACE) == "OK"
    for key in range(30):
        assert await client.fcall("answer", [f"glide:{key}"]) == 2
    try:
        await client.function_load(function_library(3))
        raise AssertionError("loading an existing library succeeded without REPLACE")
    except glide.RequestError as error:
        assert "already exists" in str(error), error


async def check_pubsub(client):
    """The cluster client sums the PUBSUB replies of all nodes, so each subscription must be counted by only one node."""
    subscriptions = glide.GlideClusterClientConfiguration.PubSubSubscriptions({MODES.Exact: {"glide:news"}, MODES.Pattern: {"glide:*"}}, None, None)
    listener = await glide.GlideClusterClient.create(
        glide.GlideClusterClientConfiguration(NODES, pubsub_subscriptions=subscriptions, **SETTINGS)
    )
    for _ in range(100):
        if await client.pubsub_numsub(["glide:news"]) != {b"glide:news": 0}:
            break
        await asyncio.sleep(0.05)
    assert await client.pubsub_numsub(["glide:news"]) == {b"glide:news": 1}
    assert await client.pubsub_channels("glide:*") == [b"glide:news"] and await client.pubsub_numpat() == 1
    await client.publish("hello", "glide:news")
    # The message arrives twice: for the channel subscription and for the pattern subscription.
    received = [await listener.get_pubsub_message() for _ in range(2)]
    assert all(message.message == b"hello" for message in received), received
    await listener.close()


async def check_writes_during_scaling(client):
    """Writes new keys while the shell command in ANNULUS_RESIZE scales the ring out and in, and then reads them all back."""
    scaling, number = await asyncio.create_subprocess_shell(os.environ["ANNULUS_RESIZE"]), 0
    scaling_exit = asyncio.create_task(scaling.wait())
    while not scaling_exit.done():
        await client.set(f"glide:c{number}", str(number))
        number += 1
    assert scaling_exit.result() == 0, "the ring was not resized"
    assert number >= 60, "too few keys were written during scaling"
    for index in range(number):
        assert await client.get(f"glide:c{index}") == str(index).encode()
    print(f"valkey-glide: {number} written while the ring changed, none failed")


async def main():
    for protocol in (glide.ProtocolVersion.RESP2, glide.ProtocolVersion.RESP3):
        standalone = await glide.GlideClient.create(glide.GlideClientConfiguration(STANDALONE_NODE, protocol=protocol, **SETTINGS))
        cluster = await glide.GlideClusterClient.create(glide.GlideClusterClientConfiguration(NODES, protocol=protocol, **SETTINGS))
        for client in standalone, cluster:
            await check_basic_commands(client)
            await check_functions(client)
        print(f"valkey-glide {importlib.metadata.version('valkey-glide')}, {protocol.name}: plain and cluster, with functions")
    await check_pubsub(cluster)
    assert await cluster.flushall() == "OK" and await cluster.dbsize() == 0
    print("valkey-glide: subscribers are counted once, and a flush leaves no key")
    await check_writes_during_scaling(cluster)


asyncio.run(main())
