package com.example.shop;

import example.wharf.JobKind;

@JobKind("welcome")
public record Welcome(long userId) {}
