def stored_jobs(device: str) -> set[str]:
    return set()
