package com.example.shop;

import example.wharf.spring.Wharf;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

@Service
public class Users {
    private final JdbcTemplate database;
    private final Wharf wharf;

    public Users(JdbcTemplate database, Wharf wharf) {
        this.database = database;
        this.wharf = wharf;
    }

    @Transactional
    public void signUp(String email) {
        long id = database.queryForObject("INSERT INTO users (email) VALUES (?) RETURNING id", Long.class, email);
        wharf.enqueue("mail", new Welcome(id));
        // The check comes last to show that a rollback also discards the job.
        if (!email.contains("@")) {
            throw new IllegalArgumentException(email + " is not an email address");
        }
    }
}
