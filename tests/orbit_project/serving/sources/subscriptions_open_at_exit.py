import asyncio
import orbit_sdk


async def main():
    async with orbit_sdk.AsyncOrbitClient.from_env() as client:
        async for event in client.subscribe_events(depth=["work"]):
            return event


feed = orbit_sdk.OrbitClient.from_env().subscribe_events()
print(next(feed).task_id, asyncio.run(main()).task_id)
