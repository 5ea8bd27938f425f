"""Tests of the container engines and of images."""
