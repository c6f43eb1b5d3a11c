"""What keeps the programs and the run folders of earlier versions working."""
